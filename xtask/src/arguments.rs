//! The arguments of a workflow.

use std::{fmt::Display, ops::Range, str::FromStr};

use crate::workspace::Outcome;

/// The arguments that are not read yet. Read flags and options first, then other words, then call [`Arguments::end`].
pub struct Arguments(Vec<String>);

impl Arguments {
    /// All arguments of this program.
    pub fn of_program() -> Arguments {
        Arguments(std::env::args().skip(1).collect())
    }

    /// Whether this flag is given.
    pub fn flag(&mut self, name: &str) -> bool {
        self.take(|word| word == name).is_some()
    }

    /// The value of this option, which is the next argument.
    pub fn option<T: FromStr<Err: Display>>(&mut self, name: &str) -> Outcome<Option<T>> {
        let Some(at) = self.0.iter().position(|word| word == name) else {
            return Ok(None);
        };
        if at + 1 == self.0.len() {
            return Err(format!("{name} needs a value"));
        }
        let text = self.0.remove(at + 1);
        self.0.remove(at);
        let value = text.parse().map(Some);
        value.map_err(|error| format!("{name} {text}: {error}"))
    }

    /// The range of `--seeds A..B`, or else that of this one seed.
    pub fn seeds(&mut self, seed: Option<u64>) -> Outcome<Option<Range<u64>>> {
        let Some(text) = self.option::<String>("--seeds")? else {
            return Ok(seed.map(|seed| seed..seed.saturating_add(1)));
        };
        match text.split_once("..").map(|(a, b)| (a.parse(), b.parse())) {
            Some((Ok(first), Ok(end))) if first < end => Ok(Some(first..end)),
            _ => Err(format!("--seeds {text}: this is no range like 0..100")),
        }
    }

    /// The next word that is no flag.
    pub fn word(&mut self) -> Option<String> {
        self.take(|word| !word.starts_with('-'))
    }

    /// Refuses arguments that are left.
    pub fn end(&self) -> Outcome {
        match self.0.first() {
            None => Ok(()),
            Some(more) => Err(format!("does not take `{more}`")),
        }
    }

    /// All arguments that are left.
    pub fn rest(self) -> Vec<String> {
        self.0
    }

    fn take(&mut self, is_wanted: impl Fn(&String) -> bool) -> Option<String> {
        let at = self.0.iter().position(is_wanted)?;
        Some(self.0.remove(at))
    }
}

impl From<&str> for Arguments {
    /// The words of a command line without quotes.
    fn from(line: &str) -> Arguments {
        Arguments(line.split_whitespace().map(Into::into).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_options_and_words_may_be_mixed() {
        let mut args = Arguments::from("one --json file --short two");
        assert!(args.flag("--short") && !args.flag("--long"));
        assert_eq!(args.option("--json"), Ok(Some("file".to_string())));
        assert_eq!(args.option::<u64>("--seed"), Ok(None));
        assert_eq!(args.word().as_deref(), Some("one"));
        assert_eq!(args.end(), Err("does not take `two`".into()));
        assert_eq!(args.word().as_deref(), Some("two"));
        assert_eq!((args.word(), args.end()), (None, Ok(())));
    }

    #[test]
    fn seeds_are_a_range_that_is_not_empty() {
        let seeds = |text| Arguments::from(&*format!("--seeds {text}")).seeds(None);
        assert_eq!(seeds("3..5"), Ok(Some(3..5)));
        let malformed = ["3", "5..5", "..5", "a..b"];
        assert!(malformed.map(seeds).iter().all(Result::is_err));
    }

    #[test]
    fn an_option_needs_a_value_of_its_type() {
        let seed = |line: &str| Arguments::from(line).option::<u64>("--seed");
        assert_eq!(seed("--seed 7"), Ok(Some(7)));
        assert!(seed("--seed").is_err() && seed("--seed x").is_err());
    }
}
