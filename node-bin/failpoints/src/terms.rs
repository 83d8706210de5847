//! Failpoint terms: gofail's syntax for conditions and actions, such as `2*sleep("1s")->50.0%panic` (gofail:
//! runtime/terms.go).
//!
//! Each time a failpoint is reached, the first term whose conditions are met runs.

use std::time::Duration;

use node_go::duration;
use serde_json::{Deserializer, Value};

/// What happens when a failpoint is triggered.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Action {
    Nothing,
    /// Aborts the process.
    Panic,
    Print,
    Sleep(Duration),
    /// Makes the operation fail with this error message, if the failpoint supports errors.
    Fail(String),
}

/// A list of terms.
#[derive(Debug)]
pub(crate) struct Terms {
    text: String,
    terms: Vec<Term>,
    runs: u64,
}

#[derive(Debug)]
struct Term {
    conditions: Vec<Condition>,
    action: Action,
}

#[derive(Debug)]
enum Condition {
    /// The condition is met with this probability.
    Probability(f64),
    /// The condition is met this many more times.
    Count(u64),
}

impl Terms {
    /// Parses a list of terms. Returns `None` if it is invalid.
    pub(crate) fn parse(text: &str) -> Option<Terms> {
        let mut terms = Vec::new();
        let mut rest = text;
        loop {
            let (term, after) = parse_term(rest)?;
            terms.push(term);
            if after.is_empty() {
                break;
            }
            rest = after.strip_prefix("->")?;
        }
        Some(Terms {
            text: text.into(),
            terms,
            runs: 0,
        })
    }

    /// The string that the terms were parsed from.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// How many times a term has run.
    pub(crate) fn runs(&self) -> u64 {
        self.runs
    }

    /// Evaluates the terms and returns the action to take.
    pub(crate) fn next(&mut self) -> Action {
        let mut terms = self.terms.iter_mut();
        match terms.find_map(|term| term.should_run().then(|| term.action.clone())) {
            Some(action) => {
                self.runs += 1;
                action
            }
            None => Action::Nothing,
        }
    }
}

impl Term {
    fn should_run(&mut self) -> bool {
        self.conditions.iter_mut().all(|condition| match condition {
            Condition::Probability(probability) => rand::random::<f64>() < *probability,
            Condition::Count(remaining) => {
                let has_remaining = *remaining > 0;
                *remaining = remaining.saturating_sub(1);
                has_remaining
            }
        })
    }
}

/// Parses the first term, returning it and the remaining input.
fn parse_term(text: &str) -> Option<(Term, &str)> {
    let mut conditions = Vec::new();
    let mut rest = text;
    while rest.starts_with(|first: char| first.is_ascii_digit()) {
        let end = rest.find(|next: char| !next.is_ascii_digit() && next != '.')?;
        let (number, after) = rest.split_at(end);
        let condition = match after.strip_prefix('%') {
            // gofail rejects a percentage without a decimal point, such as `50%`.
            Some(_) if !number.contains('.') => return None,
            Some(_) => Condition::Probability(number.parse::<f64>().ok()? / 100.0),
            None => Condition::Count(number.parse().ok()?),
        };
        conditions.push(condition);
        rest = after.strip_prefix(['%', '*'])?;
    }
    let mut names = ["off", "return", "sleep", "panic", "print"].into_iter();
    let (name, rest) = names.find_map(|name| Some((name, rest.strip_prefix(name)?)))?;
    let (value, rest) = parse_value(rest)?;
    let action = match (name, value) {
        ("panic", _) => Action::Panic,
        ("print", _) => Action::Print,
        ("sleep", Value::String(time)) => Action::Sleep(duration::parse(&time)?),
        ("sleep", time) => Action::Sleep(Duration::from_millis(time.as_u64()?)),
        ("return", Value::String(text)) => Action::Fail(text),
        _ => Action::Nothing,
    };
    Some((Term { conditions, action }, rest))
}

/// Parses an optional value in parentheses, returning it and the remaining input.
fn parse_value(text: &str) -> Option<(Value, &str)> {
    let Some(inner) = text.strip_prefix('(') else {
        return Some((Value::Null, text));
    };
    let end = if inner.starts_with('"') {
        // The string may itself contain parentheses.
        let mut texts = Deserializer::from_str(inner).into_iter::<String>();
        texts.next()?.ok()?;
        texts.byte_offset()
    } else {
        inner.find(')')?
    };
    let (value, rest) = inner.split_at(end);
    let value = match value {
        "" => Value::Null,
        value => serde_json::from_str(value).ok()?,
    };
    Some((value, rest.strip_prefix(')')?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn actions(text: &str, count: usize) -> Vec<Action> {
        let mut terms = Terms::parse(text).unwrap_or_else(|| panic!("{text} is refused"));
        assert_eq!(terms.text(), text);
        (0..count).map(|_| terms.next()).collect()
    }

    #[test]
    fn each_action_is_parsed_with_its_value() {
        let fail = |text: &str| Action::Fail(text.into());
        for (text, action) in [
            ("off", Action::Nothing),
            ("panic", Action::Panic),
            (r#"panic("why")"#, Action::Panic),
            ("print()", Action::Print),
            ("sleep(100)", Action::Sleep(Duration::from_millis(100))),
            (
                r#"sleep("1m2.5s")"#,
                Action::Sleep(Duration::from_millis(62_500)),
            ),
            (r#"return("no space")"#, fail("no space")),
            (r#"return("a) -> \"b\"")"#, fail(r#"a) -> "b""#)),
            ("return", Action::Nothing),
            ("return(3)", Action::Nothing),
            ("return(true)", Action::Nothing),
        ] {
            assert_eq!(actions(text, 1), [action], "{text}");
        }
    }

    #[test]
    fn the_first_term_whose_conditions_are_met_runs() {
        use Action::*;
        assert_eq!(actions("2*print->panic", 3), [Print, Print, Panic]);
        assert_eq!(actions("1*off->1*panic", 3), [Nothing, Panic, Nothing]);
        assert_eq!(actions("0.0%panic->100.0%1*print", 2), [Print, Nothing]);
        let sampled_actions = actions("50.0%panic", 1000);
        let count = sampled_actions
            .iter()
            .filter(|action| **action == Panic)
            .count();
        assert!((300..700).contains(&count), "{count}");
    }

    #[test]
    fn only_terms_that_run_are_counted() {
        let mut terms = Terms::parse("2*off").unwrap();
        for expected in [1, 2, 2] {
            terms.next();
            assert_eq!(terms.runs(), expected);
        }
    }

    #[test]
    fn invalid_terms_are_rejected() {
        for text in [
            "",
            "explode",
            "panic->",
            "panic,off",
            "panic off",
            "3panic",
            "50%panic",
            "1.5*panic",
            "1.2.3%panic",
            "3*",
            "sleep",
            "sleep(-1)",
            r#"sleep("soon")"#,
            "sleep(100",
            r#"return("open)"#,
            "return(text)",
        ] {
            assert!(Terms::parse(text).is_none(), "{text:?}");
        }
    }
}
