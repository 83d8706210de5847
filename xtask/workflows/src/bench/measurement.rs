//! A benchmark measurement. Its kind determines how it is checked.

/// The name of the peak memory measurement, which most cases report. It is the maximum over all members and rounds.
pub const PEAK_MEMORY: &str = "peak memory (MB)";

/// One measurement of a round.
#[derive(Clone, Copy)]
pub struct Measurement {
    /// The display name, including the unit.
    pub name: &'static str,
    pub value: f64,
    pub kind: Kind,
}

/// For the first three kinds, the ratio to the other server is computed and checked.
#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    /// Higher is better.
    Rate,
    /// Lower is better.
    Cost,
    /// A cost that depends on only a few events, such as a p99 or a single run that waits for the disk.
    NoisyCost,
    /// Too noisy for a ratio, or not available for the other server.
    Plain,
    /// Like `Plain`, but omitted from the performance page.
    Detail,
}

impl Kind {
    /// Creates a measurement of this kind.
    pub fn measurement(self, name: &'static str, value: f64) -> Measurement {
        Measurement {
            name,
            value,
            kind: self,
        }
    }

    pub fn has_ratio(self) -> bool {
        matches!(self, Kind::Rate | Kind::Cost | Kind::NoisyCost)
    }
}
