//! Prints the figures of a run, and judges each ratio: passed, failed, or not tried for lack of a reference.

use anyhow::Result;
use serde_json::{Value, json};
use xtask::conclusion::{self, Conclusion};

use super::{
    figure::{Figure, Kind, PEAK},
    median,
    page::{self, Cell},
};

/// The factor by which two runs of one program can differ on a shared machine with two cores.
const NOISE: f64 = 1.25;
/// The further factor for a [`Kind::NoisyCost`].
const TAIL_NOISE: f64 = 2.0;
/// The least rate with a backup, relative to that without.
const BACKUP_SHARE_MIN: f64 = 0.9;

/// What our server runs against, and so what a ratio should be.
pub enum Reference {
    /// Go's server, with the ratios of this table of the page.
    Page(Vec<Cell>),
    /// Another build of ours, which should be no better.
    OtherBuild,
    /// etcd's `etcdctl` and `etcdutl`. The corresponding `node-bin` commands should be at least as fast.
    GoTools,
    /// The same server without a backup.
    WithoutBackup,
}

impl Reference {
    /// The name of the other server in the output.
    fn name(&self) -> &'static str {
        match self {
            Reference::Page(_) | Reference::GoTools => "Go",
            Reference::OtherBuild => "other",
            Reference::WithoutBackup => "without",
        }
    }

    /// Judges a figure by its values in the rounds of both servers. Also returns the expected ratio.
    fn judge(&self, case: &str, figure: Figure, values: [&[f64]; 2]) -> (Conclusion, Option<f64>) {
        let (expected, noise) = match self {
            // The page's ratio has the noise of its own two runs.
            Reference::Page(cells) => {
                let cell = page::find(cells, case, figure.name);
                (cell.and_then(Cell::ratio), NOISE * NOISE)
            }
            Reference::OtherBuild | Reference::GoTools => (Some(1.0), NOISE),
            Reference::WithoutBackup => (Some(BACKUP_SHARE_MIN), NOISE),
        };
        let ratio = ratio(figure.name, values);
        // Memory can shrink, and a mean of no calls is no number.
        let is_measured = ratio >= 0.0 && ratio.is_finite();
        let Some(expected) = expected.filter(|expected| *expected >= 0.0 && is_measured) else {
            return (Conclusion::NotTried, None);
        };
        let is_worse = match figure.kind {
            Kind::Rate => ratio * noise < expected || summary(figure.name, values[0]) == 0.0,
            Kind::NoisyCost => ratio > expected * noise * TAIL_NOISE,
            _ => ratio > expected * noise,
        };
        // A sign test sees a loss that is smaller than the noise: chance rarely puts all pairs of rounds but one below it.
        let pairs = values[0].iter().zip(values[1]);
        let good_pairs = pairs.filter(|(ours, theirs)| **ours >= **theirs * expected);
        let is_steady_loss = matches!(self, Reference::WithoutBackup) && good_pairs.count() <= 1;
        match is_worse || is_steady_loss {
            true => (Conclusion::Failed, Some(expected)),
            false => (Conclusion::Passed, Some(expected)),
        }
    }
}

/// The figures and conclusions of a run.
pub struct Report {
    reference: Reference,
    /// What `--json` writes.
    pub cases: Vec<Value>,
    conclusions: Vec<Conclusion>,
    failures: Vec<String>,
}

impl Report {
    pub fn new(reference: Reference) -> Report {
        Report {
            reference,
            cases: Vec::new(),
            conclusions: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Records a case, and prints it.
    pub fn add(&mut self, case: &str, ours: &[Vec<Figure>], theirs: &[Vec<Figure>]) {
        println!("{case}:\n{}", self.record(case, ours, theirs).join("\n"));
    }

    /// Keeps and judges the rounds of a case. The other server may lack figures or rounds. Returns a line for each figure.
    pub fn record(
        &mut self,
        case: &str,
        ours: &[Vec<Figure>],
        theirs: &[Vec<Figure>],
    ) -> Vec<String> {
        let mut lines = Vec::new();
        let mut figures = Vec::new();
        let other = self.reference.name();
        for figure @ Figure { name, kind, .. } in ours[0].iter().copied() {
            let [ours, theirs] = [ours, theirs].map(|rounds| {
                let named = rounds.iter().flatten().filter(|one| one.name == name);
                Vec::from_iter(named.map(|one| one.value))
            });
            let us = summary(name, &ours);
            let them = (!theirs.is_empty()).then(|| summary(name, &theirs));
            let has_ratio = kind.has_ratio() && them.is_some();
            let ratio = has_ratio.then(|| ratio(name, [&ours, &theirs]));
            let mut line = format!("  {name:<44} ours {us:>12.2}");
            line.extend(them.map(|them| format!("  {other} {them:>12.2}")));
            if let Some(ratio) = ratio {
                let (conclusion, expected) = self.reference.judge(case, figure, [&ours, &theirs]);
                let expected = expected.map_or("none".into(), page::rounded_ratio);
                let ratio = page::rounded_ratio(ratio);
                let judged = format!("ratio {ratio}, reference {expected}");
                line += &format!("  {judged}: {conclusion}");
                self.count(conclusion, format!("{case}: {name}: {judged}"));
            }
            lines.push(line);
            let cell = (kind != Kind::Detail).then(|| page::text(us, them, ratio));
            figures.push(json!({
                "figure": name, "ours": us, other.to_lowercase(): them, "ratio": ratio, "cell": cell,
            }));
        }
        self.cases.push(json!({ "case": case, "figures": figures }));
        lines
    }

    /// Counts a check. The text is shown at the end if it has failed.
    pub fn count(&mut self, conclusion: Conclusion, text: String) {
        self.conclusions.push(conclusion);
        if conclusion == Conclusion::Failed {
            self.failures.push(text);
        }
    }

    /// Counts a check against a fixed limit.
    pub fn require(&mut self, holds: bool, limit: &str) {
        let conclusion = if holds {
            Conclusion::Passed
        } else {
            Conclusion::Failed
        };
        println!("  {conclusion}  {limit}");
        self.count(conclusion, limit.into());
    }

    /// Concludes from all checks.
    pub fn conclude(self) -> Result<()> {
        for failure in self.failures {
            println!("FAILED: {failure}");
        }
        conclusion::conclude(&self.conclusions, "checks")
    }
}

/// The cells of the page in what `--json` has written.
pub fn cells(cases: &Value) -> Option<Vec<Cell>> {
    let mut cells = Vec::new();
    for case in cases.as_array()? {
        for figure in case["figures"].as_array()? {
            if let Some(text) = figure["cell"].as_str() {
                let case = case["case"].as_str()?;
                let figure = figure["figure"].as_str()?;
                cells.push(Cell::new(case, figure, text));
            }
        }
    }
    Some(cells)
}

/// The one value that stands for all rounds.
fn summary(name: &str, values: &[f64]) -> f64 {
    match name {
        PEAK => values.iter().copied().fold(0.0, f64::max),
        _ => median(values.to_vec()),
    }
}

fn ratio(name: &str, values: [&[f64]; 2]) -> f64 {
    let [ours, theirs] = values.map(|values| summary(name, values));
    // Both may be zero.
    if ours == theirs { 1.0 } else { ours / theirs }
}

#[cfg(test)]
mod tests {
    use Conclusion::{Failed, NotTried, Passed};
    use Kind::{Cost, Detail, NoisyCost, Plain, Rate};

    use super::*;

    /// The conclusions if the other server has 100 in each round.
    fn judged(reference: Reference, kind: Kind, ours: &[f64]) -> Vec<Conclusion> {
        let ours = Vec::from_iter(ours.iter().map(|value| vec![kind.of("figure", *value)]));
        let theirs = vec![vec![kind.of("figure", 100.0)]; ours.len()];
        let mut report = Report::new(reference);
        report.record("case", &ours, &theirs);
        let conclusions = report.conclusions.clone();
        if !conclusions.is_empty() && !conclusions.contains(&NotTried) {
            assert_eq!(report.conclude().is_err(), conclusions == [Failed]);
        }
        conclusions
    }

    fn page(case: &str, text: &str) -> Reference {
        Reference::Page(vec![Cell::new(case, "figure", text)])
    }

    #[test]
    fn a_ratio_fails_if_it_is_worse_than_its_reference_beyond_noise() {
        let twice = || page("case", "2 / 1 = **2.00**");
        let build = || Reference::OtherBuild;
        let cases: [(&dyn Fn() -> Reference, _, _, _); 6] = [
            (&twice, Rate, [900.0, 130.0], 125.0),
            (&twice, Cost, [1.0, 310.0], 315.0),
            (&twice, NoisyCost, [1.0, 620.0], 630.0),
            (&build, Rate, [900.0, 81.0], 79.0),
            (&build, Cost, [1.0, 124.0], 126.0),
            (&build, NoisyCost, [1.0, 249.0], 251.0),
        ];
        for (reference, kind, good, bad) in cases {
            for ours in good {
                assert_eq!(judged(reference(), kind, &[ours]), [Passed], "{ours}");
            }
            assert_eq!(judged(reference(), kind, &[bad]), [Failed], "{bad}");
        }
    }

    #[test]
    fn a_ratio_without_a_reference_or_a_value_is_not_tried() {
        for reference in [page("other", "1 / 1 = **1.00**"), page("case", "1 / 1")] {
            assert_eq!(judged(reference, Cost, &[100.0]), [NotTried]);
        }
        assert_eq!(judged(Reference::OtherBuild, Cost, &[f64::NAN]), [NotTried]);
        assert_eq!(judged(Reference::OtherBuild, Plain, &[900.0]), []);
    }

    #[test]
    fn a_backup_fails_for_a_steady_loss_or_a_large_one() {
        for (ours, expected) in [
            ([80.0, 95.0, 85.0, 120.0, 70.0, 88.0, 80.0], Passed),
            ([80.0, 89.0, 85.0, 120.0, 70.0, 88.0, 80.0], Failed),
            ([60.0, 95.0, 60.0, 120.0, 60.0, 60.0, 60.0], Failed),
        ] {
            assert_eq!(judged(Reference::WithoutBackup, Rate, &ours), [expected]);
        }
    }

    #[test]
    fn the_page_gets_medians_the_largest_peak_and_no_details() {
        let round = |value| {
            let figures = [(Cost, "time"), (Cost, PEAK), (Detail, "elections")];
            Vec::from(figures.map(|(kind, name)| kind.of(name, value)))
        };
        let mut report = Report::new(Reference::OtherBuild);
        let theirs = vec![Cost.of("time", 4.0)];
        report.record("put", &[1.0, 9.0, 2.0].map(round), &[theirs]);
        let expected = [
            Cell::new("put", "time", "2 / 4 = **0.50**"),
            Cell::new("put", PEAK, "9"),
        ];
        assert_eq!(cells(&report.cases.into()).unwrap(), expected);
    }
}
