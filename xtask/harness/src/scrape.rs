//! Parses `/metrics` output and compares it with etcd's metrics.
//!
//! Invariant: the comparison ignores values and the number of series.

use std::collections::{BTreeMap, BTreeSet};

/// A metric: name, type, label names and bucket bounds.
#[derive(Clone, Debug, PartialEq)]
pub struct Family {
    /// Name.
    pub name: String,
    /// `counter`, `gauge`, `histogram` or `summary`.
    pub kind: String,
    /// Names of its labels, without `le`.
    pub labels: BTreeSet<String>,
    /// Upper bounds of its buckets, ascending, without infinity; empty unless a histogram.
    pub bounds: Vec<f64>,
}

/// One value with its labels.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// Name, including the suffix `_bucket`, `_sum` or `_count`.
    pub name: String,
    /// Labels, in their original order.
    pub labels: Vec<(String, String)>,
    /// Value.
    pub value: f64,
}

impl Sample {
    /// The value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels
            .iter()
            .find(|(label, _)| label == name)
            .map(|(_, value)| value.as_str())
    }
}

/// A parsed `/metrics` response.
#[derive(Clone, Debug, Default)]
pub struct Scrape {
    /// Metrics by name, including those without samples.
    pub families: BTreeMap<String, Family>,
    /// All samples.
    pub samples: Vec<Sample>,
}

/// A line that is not in the Prometheus text format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrapeError {
    /// The line number, starting at 1.
    pub line: usize,
    /// The line.
    pub text: String,
}

impl Scrape {
    /// Parses the Prometheus text format.
    pub fn parse(text: &str) -> Result<Scrape, ScrapeError> {
        let mut scrape = Scrape::default();
        for (index, line) in text.lines().enumerate() {
            let parsed = match line.strip_prefix("# TYPE ") {
                Some(rest) => scrape.add_type(rest),
                None if line.is_empty() || line.starts_with('#') => Some(()),
                None => parse_sample(line).and_then(|sample| scrape.add(sample)),
            };
            parsed.ok_or_else(|| ScrapeError {
                line: index + 1,
                text: line.into(),
            })?;
        }
        for family in scrape.families.values_mut() {
            family.bounds.sort_by(f64::total_cmp);
            family.bounds.dedup();
        }
        Ok(scrape)
    }

    /// Describes the expected metrics that are missing or different, one per line. Additional metrics are ignored.
    pub fn differences(&self, expected: &[Family]) -> Vec<String> {
        let mut differences = Vec::new();
        for family in expected {
            match self.families.get(&family.name) {
                None => differences.push(format!("{} is missing", family.name)),
                Some(actual) if actual != family => {
                    differences.push(format!(
                        "{} is {actual:?} instead of {family:?}",
                        family.name
                    ));
                }
                Some(_) => {}
            }
        }
        differences
    }

    /// The samples with this name.
    pub fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Sample> {
        self.samples
            .iter()
            .filter(move |sample| sample.name == name)
    }

    fn add_type(&mut self, rest: &str) -> Option<()> {
        let (name, kind) = rest.split_once(' ')?;
        let name = name.to_string();
        let kind = kind.to_string();
        let family = Family {
            name: name.clone(),
            kind,
            labels: BTreeSet::new(),
            bounds: Vec::new(),
        };
        self.families.insert(name, family).is_none().then_some(())
    }

    fn add(&mut self, sample: Sample) -> Option<()> {
        let base_name = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|suffix| sample.name.strip_suffix(suffix));
        let name = base_name
            .filter(|name| self.families.contains_key(*name))
            .unwrap_or(&sample.name);
        let family = self.families.get_mut(name)?;
        for (label, value) in &sample.labels {
            if label != "le" {
                family.labels.insert(label.clone());
            } else if value != "+Inf" {
                family.bounds.push(value.parse().ok()?);
            }
        }
        self.samples.push(sample);
        Some(())
    }
}

/// Returns the samples that match a selector such as `name` or `name{label="value"}`. They may have additional labels.
pub fn select<'a>(text: &'a str, selector: &str) -> impl Iterator<Item = Sample> + use<'a> {
    let wanted = parse_sample(&format!("{selector} 0")).expect("selectors are written by callers");
    text.lines().filter_map(move |line| {
        let sample = parse_sample(line.starts_with(&wanted.name).then_some(line)?)?;
        let has_labels = wanted
            .labels
            .iter()
            .all(|label| sample.labels.contains(label));
        (sample.name == wanted.name && has_labels).then_some(sample)
    })
}

/// The sum of the samples that a selector matches; `None` if there is none.
pub fn sum(text: &str, selector: &str) -> Option<f64> {
    let values = select(text, selector).map(|sample| sample.value);
    values.reduce(|sum, value| sum + value)
}

/// The value of the series with exactly this name and these labels. Panics if there is none.
pub fn value(text: &str, series: &str) -> f64 {
    let labels = parse_sample(&format!("{series} 0")).map(|wanted| wanted.labels);
    let sample = select(text, series).find(|sample| Some(&sample.labels) == labels.as_ref());
    sample
        .unwrap_or_else(|| panic!("no {series} in\n{text}"))
        .value
}

fn parse_sample(line: &str) -> Option<Sample> {
    let (name, rest) = line.split_at(line.find(['{', ' '])?);
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(rest) => parse_labels(rest)?,
        None => (Vec::new(), rest),
    };
    let value = match rest.trim() {
        "+Inf" => f64::INFINITY,
        "-Inf" => f64::NEG_INFINITY,
        text => text.parse().ok()?,
    };
    Some(Sample {
        name: name.into(),
        labels,
        value,
    })
}

/// Parses `a="x",b="y"} 1`. Returns the labels and the text after the brace.
fn parse_labels(mut rest: &str) -> Option<(Vec<(String, String)>, &str)> {
    let mut labels = Vec::new();
    loop {
        rest = rest.trim_start_matches(',');
        if let Some(rest) = rest.strip_prefix('}') {
            return Some((labels, rest));
        }
        let (name, value_text) = rest.split_once("=\"")?;
        let mut value = String::new();
        let mut characters = value_text.char_indices();
        let end = loop {
            match characters.next()? {
                (_, '\\') => value.push(match characters.next()?.1 {
                    'n' => '\n',
                    other => other,
                }),
                (index, '"') => break index,
                (_, other) => value.push(other),
            }
        };
        labels.push((name.into(), value));
        rest = &value_text[end + 1..];
    }
}

/// Parses a list of metrics. Each line has name, type, label names and bucket bounds; `-` means none.
pub fn parse_families(text: &str) -> Result<Vec<Family>, ScrapeError> {
    let family = |line: &str| {
        let mut columns = line.split(' ');
        let name = columns.next()?.to_string();
        let kind = columns.next()?.to_string();
        let mut next_list = || {
            columns.next().map(|column| {
                column
                    .split(',')
                    .filter(|part| *part != "-")
                    .collect::<Vec<_>>()
            })
        };
        let labels = next_list()?.into_iter().map(str::to_string).collect();
        let bounds = next_list()?
            .into_iter()
            .map(|bound| bound.parse().ok())
            .collect::<Option<Vec<f64>>>()?;
        Some(Family {
            name,
            kind,
            labels,
            bounds,
        })
    };
    let lines = text
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.is_empty());
    lines
        .map(|(index, line)| {
            family(line).ok_or_else(|| ScrapeError {
                line: index + 1,
                text: line.into(),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# HELP a_total of things\n# TYPE a_total counter\na_total{x=\"q\\\"\\\\,}\",y=\"2\"} 3\n\n\
        # TYPE h histogram\nh_bucket{To=\"b\",le=\"0.1\"} 1\nh_bucket{To=\"b\",le=\"1.048576e+06\"} 1\n\
        h_bucket{To=\"b\",le=\"+Inf\"} 2\nh_sum{To=\"b\"} 4.5\nh_count{To=\"b\"} 2\n# TYPE g gauge\ng NaN\n";

    #[test]
    fn parses_names_types_labels_and_bucket_bounds() {
        let scrape = Scrape::parse(TEXT).unwrap();
        let families =
            parse_families("a_total counter x,y -\nh histogram To 0.1,1048576.0\ng gauge - -\n")
                .unwrap();
        assert_eq!(scrape.differences(&families), [""; 0]);
        assert_eq!(scrape.families.len(), 3);
        assert_eq!(scrape.samples[0].label("x"), Some("q\"\\,}"));
        assert_eq!(
            scrape
                .values("h_sum")
                .map(|sample| sample.value)
                .collect::<Vec<_>>(),
            [4.5]
        );
    }

    #[test]
    fn sum_adds_all_label_sets_and_matches_the_exact_name() {
        let scrape = "# TYPE a counter\na{To=\"1\"} 2\na{To=\"2\"} 3.5\nab 7\nb 1\n";
        assert_eq!(sum(scrape, "a"), Some(5.5));
        assert_eq!(sum(scrape, "a{To=\"2\"}"), Some(3.5));
        assert_eq!(sum(scrape, "b"), Some(1.0));
        assert_eq!(sum(scrape, "c"), None);
    }

    #[test]
    fn every_difference_is_reported() {
        let scrape = Scrape::parse(TEXT).unwrap();
        let expected =
            parse_families("a_total gauge x,y -\nh histogram From 0.1,1048576.0\nz gauge - -\n")
                .unwrap();
        let differences = scrape.differences(&expected);
        assert_eq!(differences.len(), 3);
        assert_eq!(differences[2], "z is missing");
    }

    #[test]
    fn an_invalid_line_is_reported() {
        for (text, line) in [
            ("# TYPE a counter\nb 1\n", 2),
            ("# TYPE a counter\na{x=\"1} 1\n", 2),
            ("a\n", 1),
            ("# TYPE a counter\na x\n", 2),
        ] {
            assert_eq!(Scrape::parse(text).unwrap_err().line, line, "{text}");
        }
    }
}
