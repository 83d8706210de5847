//! Fuzzes the parsers for command lines and flag values. URLs and versions also arrive from peers.

use node_cli::quotes;
use node_client::endpoint;
use node_config::{
    AuthToken, Url, duration,
    internal::{accepts_flags, parse_size},
};
use transport_core::handshake::Version;
use transport_http_net::PeerUrl;

/// Each parser returns whether it accepts the text. A value that can be formatted must survive a round trip.
const PARSERS: &[fn(&str) -> bool] = &[
    |text| accepts_flags(&text.lines().map(String::from).collect::<Vec<_>>()),
    |text| AuthToken::parse(text).is_ok(),
    |text| node_go::list::items(&[text]).len() > 1,
    |text| {
        endpoint::split(&[text])
            .iter()
            .any(|value| endpoint::parse(value, false).is_ok())
    },
    |text| {
        round_trip(text, duration::parse_setting, |value| {
            duration::format(*value)
        })
    },
    |text| round_trip(text, parse_size, u64::to_string),
    |text| round_trip(text, |value| value.parse::<Url>().ok(), Url::to_string),
    |text| round_trip(text, |value| PeerUrl::parse(value).ok(), PeerUrl::to_string),
    |text| {
        round_trip(
            text,
            |value| value.parse::<Version>().ok(),
            Version::to_string,
        )
    },
];

/// Text that is read as a command line with one argument per line, and as a value of each type.
pub fn flags(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    for parse in PARSERS {
        parse(&text);
    }
}

/// A line of `etcdctl txn` or `etcdctl watch --interactive`. Any bytes, once quoted, must be read back as one word.
pub fn quoted_words(data: &[u8]) {
    quotes::split_words(&String::from_utf8_lossy(data));
    let words = quotes::split_words(&go_fmt::quoted(data));
    assert_eq!(words, Some(vec![data.to_vec()]));
}

fn round_trip<T: PartialEq>(
    text: &str,
    parse: fn(&str) -> Option<T>,
    format: fn(&T) -> String,
) -> bool {
    let Some(value) = parse(text) else {
        return false;
    };
    let formatted = format(&value);
    assert!(parse(&formatted) == Some(value), "{text:?}, {formatted:?}");
    true
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::samples::FLAGS, *};

    #[test]
    fn each_parser_accepts_a_seed() {
        for (number, parse) in PARSERS.iter().enumerate() {
            assert!(FLAGS.iter().copied().any(parse), "parser {number}");
        }
    }
}
