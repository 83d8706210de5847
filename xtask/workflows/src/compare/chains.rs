//! The first part of `cargo xtask compare certificates`: random chains, with Go's verifier as the oracle.
//!
//! `peers/chains` draws them, and judges each as `crypto/tls` would. Ours must accept none that Go refuses. It may
//! refuse a few more: malformed elements that Go skips, and addresses in an excluded network that Go's search misses.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;
use transport_http_tls_core::internal::verify;

use crate::{go_etcd, workspace};

const CHAINS: usize = 20_000;
/// The time of all verifications, so that a seed gives the same chains on any day.
const NOW_SECONDS: u64 = 1_800_000_000;
/// Most chains that only we may refuse.
const STRICTER_MAX: usize = 40;

/// Runs the comparison.
pub fn compare(seed: u64) -> Result<()> {
    println!("== {CHAINS} random chains at Go's verifier and at ours; --seed {seed} repeats them");
    let mut draw = workspace::program(go_etcd::build_peer("chains")?);
    draw.args([seed, CHAINS as u64, NOW_SECONDS].map(|number| number.to_string()));
    let dir = workspace::folder("chains")?;
    let mut accepted = 0;
    let mut wrong = 0;
    let mut stricter = BTreeMap::<String, usize>::new();
    for (number, line) in workspace::output_of(&mut draw)?.lines().enumerate() {
        let sample = workspace::parsed(line)?;
        let trusted = list(&sample["trusted"])?;
        let chain = list(&sample["chain"])?;
        let name = sample["server_name"].as_str();
        match (
            verify(&trusted, &chain, name, NOW_SECONDS),
            sample["refusal"].as_str(),
        ) {
            (Ok(()), None) => accepted += 1,
            (Err(_), Some(_)) => {}
            (Err(why), None) => *stricter.entry(why).or_default() += 1,
            (Ok(()), Some(why)) => {
                let file = dir.join(format!("{seed}-{number}.json"));
                println!("only Go refuses {}: {why}", file.display());
                workspace::write(&file, line)?;
                wrong += 1;
            }
        }
    }
    println!("both accept {accepted} chains");
    for (why, count) in &stricter {
        println!("only we refuse {count}: {why}");
    }
    ensure!(wrong == 0, "we accept {wrong} chains that Go refuses");
    let stricter: usize = stricter.values().sum();
    ensure!(
        stricter <= STRICTER_MAX,
        "we refuse {stricter} chains that Go accepts"
    );
    // Chains that all pass, or all fail, would show little.
    ensure!(
        (CHAINS / 5..CHAINS * 4 / 5).contains(&accepted),
        "the chains are too alike"
    );
    Ok(())
}

/// Certificates in DER, from a list in base64.
fn list(json: &Value) -> Result<Vec<Vec<u8>>> {
    let texts = json.as_array().into_iter().flatten();
    let decoded = texts.map(|text| BASE64_STANDARD.decode(text.as_str()?).ok());
    decoded.collect::<Option<_>>().context("no certificates")
}
