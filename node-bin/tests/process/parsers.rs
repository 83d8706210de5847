//! Property tests: no input makes a parser panic, and printed values can be parsed again.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use kvstore::membership::{Member, json};
use node_api::grpc::frames::FrameReader;
use node_config::{self as config, Outcome, Url, cluster::InitialCluster, duration};
use node_member_core::peers::versions::Versions;
use proptest::prelude::*;
use testkit::scrape::Scrape;

/// Strings that resemble URLs.
fn url_like() -> impl Strategy<Value = String> {
    "(http|https|unix|HTTP|ftp)?:?/{0,3}(\\[[0-9a-f:]{0,6}\\]?|[a-z0-9.\\-]{0,8})(:[0-9a-z]{0,6})?(/[a-z]{0,3})?"
}

/// Arguments that resemble those of a command line.
fn argument() -> impl Strategy<Value = String> {
    prop_oneof![
        "-{0,3}[a-z0-9\\-=.,]{0,20}",
        "--(name|heartbeat-interval|listen-peer-urls|pre-vote|cors|feature-gates|log-outputs)=?.{0,12}",
        any::<String>(),
    ]
}

proptest! {
    #[test]
    fn url_round_trip(text in prop_oneof![url_like(), any::<String>()]) {
        if let Ok(url) = text.parse::<Url>() {
            prop_assert_eq!(url.to_string().parse::<Url>(), Ok(url));
        }
    }

    #[test]
    fn duration_round_trip(nanos in 0..=i64::MAX as u64, text in any::<String>()) {
        let original = Duration::from_nanos(nanos);
        prop_assert_eq!(duration::parse(&duration::format(original)), Some(original));
        if let Some(parsed) = duration::parse(&text) {
            prop_assert_eq!(duration::parse(&duration::format(parsed)), Some(parsed));
        }
    }

    #[test]
    fn initial_cluster_round_trip(text in "([a-z]{0,2}=?http://h:[0-9]{1,2},?){0,5}") {
        if let Ok(cluster) = InitialCluster::parse(&text) {
            prop_assert_eq!(InitialCluster::parse(&cluster.to_string()), Ok(cluster));
        }
    }

    #[test]
    fn arbitrary_arguments_and_environment_never_panic(
        args in prop::collection::vec(argument(), 0..6),
        variables in prop::collection::vec(("(ETCD_[A-Z_]{0,12}|.{0,5})", any::<String>()), 0..4),
    ) {
        match config::load(&args, &variables, &mut Vec::new()) {
            Ok(Outcome::Run(config)) => prop_assert!(config.election_ticks() >= 5),
            Ok(Outcome::Print(text)) => prop_assert!(!text.is_empty()),
            Err(error) => prop_assert!(!error.to_string().is_empty()),
        }
    }

    #[test]
    fn arbitrary_configuration_files_never_panic(text in prop_oneof![any::<String>(), "([a-z\\-]{1,12}: ?[&*]?[a-z0-9\\[\\]{}\"'|>-]{0,8}\n? {0,3}){0,12}"]) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.yaml");
        std::fs::write(&path, text).unwrap();
        let flag = format!("--config-file={}", path.display());
        let _ = config::load(&[flag], &[], &mut Vec::new());
    }

    #[test]
    fn parsing_arbitrary_peer_responses_never_panics(body in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = Versions::parse(&body);
        let _ = json::parse_members(&body);
        let _ = Scrape::parse(&String::from_utf8_lossy(&body));
    }

    #[test]
    fn member_list_round_trip(name in any::<String>(), urls in prop::collection::vec(any::<String>(), 0..3), id in any::<u64>()) {
        let member = Member { id: id.into(), name, peer_urls: urls, ..Member::default() };
        let json = json::members([&member]);
        let unsafe_in_html = std::str::from_utf8(&json).unwrap().contains(['<', '>', '&', '\u{2028}', '\u{2029}']);
        prop_assert!(!unsafe_in_html);
        prop_assert_eq!(json::parse_members(&json).unwrap(), [member]);
    }

    #[test]
    fn client_messages_never_panic_and_are_decoded_from_any_chunks(
        lengths in prop::collection::vec(0..400_usize, 0..6),
        chunk_sizes in prop::collection::vec(1..60_usize, 1..8),
        rest in prop::collection::vec(any::<u8>(), 0..20),
    ) {
        let mut bytes = Vec::new();
        for length in &lengths {
            bytes.push(0);
            bytes.extend((*length as u32).to_be_bytes());
            bytes.resize(bytes.len() + length, 9);
        }
        bytes.extend(&rest);
        let mut chunks = Vec::new();
        let mut remaining = &bytes[..];
        for chunk_size in chunk_sizes.iter().cycle().take_while(|_| !bytes.is_empty()) {
            let (chunk, after) = remaining.split_at((*chunk_size).min(remaining.len()));
            chunks.push(Ok::<_, !>(Frame::data(Bytes::copy_from_slice(chunk))));
            remaining = after;
            if remaining.is_empty() {
                break;
            }
        }
        let mut reader = FrameReader::new(StreamBody::new(stream::iter(chunks)), 400);
        let mut next = || reader.next().now_or_never().expect("everything is there");
        for length in lengths {
            prop_assert_eq!(next().unwrap().map(|message| message.len()), Some(length));
        }
        while let Ok(Some(message)) = next() {
            prop_assert!(message.len() <= rest.len());
        }
    }
}
