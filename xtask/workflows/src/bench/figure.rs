//! A measured figure. Its kind says how it is judged.

/// The name of the figure that most cases have: of the member with the most memory, and the largest of all rounds.
pub const PEAK: &str = "peak memory (MB)";

/// One figure of a round.
#[derive(Clone, Copy)]
pub struct Figure {
    /// With the unit after a comma.
    pub name: &'static str,
    pub value: f64,
    pub kind: Kind,
}

/// The first three kinds have a ratio to the other server, which is judged.
#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    /// More is better.
    Rate,
    /// Less is better.
    Cost,
    /// A cost that a few events decide, such as a p99 or a single run that waits for the disk.
    NoisyCost,
    /// Chance decides too much of it for a ratio, or the other server has no such figure.
    Plain,
    /// The same, and the page leaves it out.
    Detail,
}

impl Kind {
    /// A figure of this kind.
    pub fn of(self, name: &'static str, value: f64) -> Figure {
        Figure {
            name,
            value,
            kind: self,
        }
    }

    pub fn has_ratio(self) -> bool {
        matches!(self, Kind::Rate | Kind::Cost | Kind::NoisyCost)
    }
}
