//! Prints the measurements of a run and checks each ratio: it passes, fails, or is skipped if there is no reference.

use anyhow::Result;
use serde_json::{Value, json};
use xtask::outcome::{self, Outcome};

use super::{
    measurement::{Kind, Measurement, PEAK_MEMORY},
    median,
    page::{self, Cell},
};

/// The factor by which two runs of the same binary can differ on a shared machine with two cores.
const NOISE: f64 = 1.25;
/// The additional factor for a [`Kind::NoisyCost`].
const TAIL_NOISE: f64 = 2.0;
/// The minimum throughput with a backup, relative to the throughput without one.
const MIN_BACKUP_THROUGHPUT_RATIO: f64 = 0.9;

/// What node-bin is compared with, which determines the expected ratios.
pub enum Reference {
    /// etcd. The expected ratios come from this table of the performance page.
    Page(Vec<Cell>),
    /// Another build of node-bin, which should be no faster.
    OtherBuild,
    /// etcd's `etcdctl` and `etcdutl`. The corresponding `node-bin` commands should be at least as fast.
    EtcdTools,
    /// The same server without a backup.
    WithoutBackup,
}

impl Reference {
    /// The name of the other server in the output.
    fn name(&self) -> &'static str {
        match self {
            Reference::Page(_) | Reference::EtcdTools => "Go",
            Reference::OtherBuild => "other",
            Reference::WithoutBackup => "without",
        }
    }

    /// Checks a measurement, given its per-round values for both servers. Also returns the expected ratio.
    fn evaluate(
        &self,
        case: &str,
        measurement: Measurement,
        values: [&[f64]; 2],
    ) -> (Outcome, Option<f64>) {
        let (expected, noise) = match self {
            // The page's ratio includes the noise of its own two runs.
            Reference::Page(cells) => {
                let cell = page::find(cells, case, measurement.name);
                (cell.and_then(Cell::ratio), NOISE * NOISE)
            }
            Reference::OtherBuild | Reference::EtcdTools => (Some(1.0), NOISE),
            Reference::WithoutBackup => (Some(MIN_BACKUP_THROUGHPUT_RATIO), NOISE),
        };
        let ratio = ratio(measurement.name, values);
        // Memory growth can be negative, and the mean of zero requests is NaN.
        let is_measured = ratio >= 0.0 && ratio.is_finite();
        let Some(expected) = expected.filter(|expected| *expected >= 0.0 && is_measured) else {
            return (Outcome::Skipped, None);
        };
        let is_worse = match measurement.kind {
            Kind::Rate => ratio * noise < expected || aggregate(measurement.name, values[0]) == 0.0,
            Kind::NoisyCost => ratio > expected * noise * TAIL_NOISE,
            _ => ratio > expected * noise,
        };
        // A sign test detects a loss that is smaller than the noise: it is unlikely that all pairs of rounds but one
        // fall below the expected ratio by chance.
        let pairs = values[0].iter().zip(values[1]);
        let good_pairs = pairs.filter(|(node_bin, baseline)| **node_bin >= **baseline * expected);
        let is_steady_loss = matches!(self, Reference::WithoutBackup) && good_pairs.count() <= 1;
        if is_worse || is_steady_loss {
            (Outcome::Failed, Some(expected))
        } else {
            (Outcome::Passed, Some(expected))
        }
    }
}

/// The measurements and outcomes of a run.
pub struct Report {
    reference: Reference,
    /// What `--json` writes.
    pub cases: Vec<Value>,
    outcomes: Vec<Outcome>,
    failures: Vec<String>,
}

impl Report {
    pub fn new(reference: Reference) -> Report {
        Report {
            reference,
            cases: Vec::new(),
            outcomes: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Records a case, and prints it.
    pub fn add(
        &mut self,
        case: &str,
        node_bin: &[Vec<Measurement>],
        baseline: &[Vec<Measurement>],
    ) {
        println!(
            "{case}:\n{}",
            self.record(case, node_bin, baseline).join("\n")
        );
    }

    /// Stores and checks the rounds of a case. The baseline may be missing measurements or rounds. Returns a line for
    /// each measurement.
    pub fn record(
        &mut self,
        case: &str,
        node_bin: &[Vec<Measurement>],
        baseline: &[Vec<Measurement>],
    ) -> Vec<String> {
        let mut lines = Vec::new();
        let mut measurements = Vec::new();
        let baseline_name = self.reference.name();
        for measurement @ Measurement { name, kind, .. } in node_bin[0].iter().copied() {
            let [node_bin, baseline] = [node_bin, baseline].map(|rounds| {
                let matching = rounds.iter().flatten().filter(|sample| sample.name == name);
                Vec::from_iter(matching.map(|sample| sample.value))
            });
            let node_bin_value = aggregate(name, &node_bin);
            let baseline_value = (!baseline.is_empty()).then(|| aggregate(name, &baseline));
            let has_ratio = kind.has_ratio() && baseline_value.is_some();
            let ratio = has_ratio.then(|| ratio(name, [&node_bin, &baseline]));
            let mut line = format!("  {name:<44} ours {node_bin_value:>12.2}");
            line.extend(
                baseline_value
                    .map(|baseline_value| format!("  {baseline_name} {baseline_value:>12.2}")),
            );
            if let Some(ratio) = ratio {
                let (outcome, expected) =
                    self.reference
                        .evaluate(case, measurement, [&node_bin, &baseline]);
                let expected = expected.map_or("none".into(), page::format_ratio);
                let ratio = page::format_ratio(ratio);
                let comparison = format!("ratio {ratio}, reference {expected}");
                line += &format!("  {comparison}: {outcome}");
                self.record_check(outcome, format!("{case}: {name}: {comparison}"));
            }
            lines.push(line);
            let cell = (kind != Kind::Detail)
                .then(|| page::format_cell(node_bin_value, baseline_value, ratio));
            measurements.push(json!({
                "figure": name, "ours": node_bin_value, baseline_name.to_lowercase(): baseline_value, "ratio": ratio, "cell": cell,
            }));
        }
        self.cases
            .push(json!({ "case": case, "figures": measurements }));
        lines
    }

    /// Records the outcome of a check. If it failed, `text` is printed at the end of the run.
    pub fn record_check(&mut self, outcome: Outcome, text: String) {
        self.outcomes.push(outcome);
        if outcome == Outcome::Failed {
            self.failures.push(text);
        }
    }

    /// Records a check against a fixed limit.
    pub fn require(&mut self, passed: bool, limit: &str) {
        let outcome = if passed {
            Outcome::Passed
        } else {
            Outcome::Failed
        };
        println!("  {outcome}  {limit}");
        self.record_check(outcome, limit.into());
    }

    /// Prints the failures and returns the overall outcome of all checks.
    pub fn finish(self) -> Result<()> {
        for failure in self.failures {
            println!("FAILED: {failure}");
        }
        outcome::summarize(&self.outcomes, "checks")
    }
}

/// Extracts the page's cells from the output of `--json`.
pub fn cells(cases: &Value) -> Option<Vec<Cell>> {
    let mut cells = Vec::new();
    for case in cases.as_array()? {
        for measurement in case["figures"].as_array()? {
            if let Some(text) = measurement["cell"].as_str() {
                let case = case["case"].as_str()?;
                let name = measurement["figure"].as_str()?;
                cells.push(Cell::new(case, name, text));
            }
        }
    }
    Some(cells)
}

/// Aggregates the values of all rounds: the maximum for peak memory, and otherwise the median.
fn aggregate(name: &str, values: &[f64]) -> f64 {
    match name {
        PEAK_MEMORY => values.iter().copied().fold(0.0, f64::max),
        _ => median(values.to_vec()),
    }
}

fn ratio(name: &str, values: [&[f64]; 2]) -> f64 {
    let [node_bin, baseline] = values.map(|values| aggregate(name, values));
    // Both may be zero.
    if node_bin == baseline {
        1.0
    } else {
        node_bin / baseline
    }
}

#[cfg(test)]
mod tests {
    use Kind::{Cost, Detail, NoisyCost, Plain, Rate};
    use Outcome::{Failed, Passed, Skipped};

    use super::*;

    /// Returns the outcomes when the baseline measures 100 in every round.
    fn outcomes(reference: Reference, kind: Kind, node_bin: &[f64]) -> Vec<Outcome> {
        let node_bin = Vec::from_iter(
            node_bin
                .iter()
                .map(|value| vec![kind.measurement("figure", *value)]),
        );
        let baseline = vec![vec![kind.measurement("figure", 100.0)]; node_bin.len()];
        let mut report = Report::new(reference);
        report.record("case", &node_bin, &baseline);
        let outcomes = report.outcomes.clone();
        if !outcomes.is_empty() && !outcomes.contains(&Skipped) {
            assert_eq!(report.finish().is_err(), outcomes == [Failed]);
        }
        outcomes
    }

    fn page(case: &str, text: &str) -> Reference {
        Reference::Page(vec![Cell::new(case, "figure", text)])
    }

    #[test]
    fn a_ratio_fails_if_it_is_worse_than_its_reference_beyond_noise() {
        let page_reference = || page("case", "2 / 1 = **2.00**");
        let build_reference = || Reference::OtherBuild;
        let cases: [(&dyn Fn() -> Reference, _, _, _); 6] = [
            (&page_reference, Rate, [900.0, 130.0], 125.0),
            (&page_reference, Cost, [1.0, 310.0], 315.0),
            (&page_reference, NoisyCost, [1.0, 620.0], 630.0),
            (&build_reference, Rate, [900.0, 81.0], 79.0),
            (&build_reference, Cost, [1.0, 124.0], 126.0),
            (&build_reference, NoisyCost, [1.0, 249.0], 251.0),
        ];
        for (reference, kind, good, bad) in cases {
            for node_bin in good {
                assert_eq!(
                    outcomes(reference(), kind, &[node_bin]),
                    [Passed],
                    "{node_bin}"
                );
            }
            assert_eq!(outcomes(reference(), kind, &[bad]), [Failed], "{bad}");
        }
    }

    #[test]
    fn a_ratio_without_a_reference_or_a_value_is_skipped() {
        for reference in [page("other", "1 / 1 = **1.00**"), page("case", "1 / 1")] {
            assert_eq!(outcomes(reference, Cost, &[100.0]), [Skipped]);
        }
        assert_eq!(
            outcomes(Reference::OtherBuild, Cost, &[f64::NAN]),
            [Skipped]
        );
        assert_eq!(outcomes(Reference::OtherBuild, Plain, &[900.0]), []);
    }

    #[test]
    fn backup_check_fails_on_a_consistent_or_large_throughput_loss() {
        for (node_bin, expected) in [
            ([80.0, 95.0, 85.0, 120.0, 70.0, 88.0, 80.0], Passed),
            ([80.0, 89.0, 85.0, 120.0, 70.0, 88.0, 80.0], Failed),
            ([60.0, 95.0, 60.0, 120.0, 60.0, 60.0, 60.0], Failed),
        ] {
            assert_eq!(
                outcomes(Reference::WithoutBackup, Rate, &node_bin),
                [expected]
            );
        }
    }

    #[test]
    fn page_cells_use_medians_and_max_peak_memory_and_omit_details() {
        let round = |value| {
            let measurements = [(Cost, "time"), (Cost, PEAK_MEMORY), (Detail, "elections")];
            Vec::from(measurements.map(|(kind, name)| kind.measurement(name, value)))
        };
        let mut report = Report::new(Reference::OtherBuild);
        let baseline = vec![Cost.measurement("time", 4.0)];
        report.record("put", &[1.0, 9.0, 2.0].map(round), &[baseline]);
        let expected = [
            Cell::new("put", "time", "2 / 4 = **0.50**"),
            Cell::new("put", PEAK_MEMORY, "9"),
        ];
        assert_eq!(cells(&report.cases.into()).unwrap(), expected);
    }
}
