//! The first part of `cargo xtask compare certificates`: verifies random certificate chains, with Go's verifier as the
//! oracle.
//!
//! `peers/chains` generates the chains, and verifies each as `crypto/tls` would. node-bin must not accept any chain
//! that Go rejects. It may reject a few more: those with malformed elements that Go skips.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;
use transport_http_tls_core::internal::verify;

use crate::{go_etcd, workspace};

const CHAINS: usize = 20_000;
/// The fixed current time for all verifications, so that a seed gives the same chains on any day.
const NOW_SECONDS: u64 = 1_800_000_000;
/// The maximum number of chains that node-bin may reject although Go accepts them.
const MAX_EXTRA_REJECTIONS: usize = 40;

/// Runs the comparison.
pub fn compare(seed: u64) -> Result<()> {
    println!("== {CHAINS} random chains at Go's verifier and at ours; --seed {seed} repeats them");
    let mut generator = workspace::new_command(go_etcd::build_peer("chains")?);
    generator.args([seed, CHAINS as u64, NOW_SECONDS].map(|number| number.to_string()));
    let dir = workspace::target_subdir("chains")?;
    let mut accepted = 0;
    let mut wrongly_accepted = 0;
    let mut extra_rejections = BTreeMap::<String, usize>::new();
    for (index, line) in workspace::output_of(&mut generator)?.lines().enumerate() {
        let sample = workspace::parse_json(line)?;
        let trusted = decode_certificates(&sample["trusted"])?;
        let chain = decode_certificates(&sample["chain"])?;
        let name = sample["server_name"].as_str();
        match (
            verify(&trusted, &chain, name, NOW_SECONDS),
            sample["refusal"].as_str(),
        ) {
            (Ok(()), None) => accepted += 1,
            (Err(_), Some(_)) => {}
            (Err(reason), None) => *extra_rejections.entry(reason).or_default() += 1,
            (Ok(()), Some(reason)) => {
                let file = dir.join(format!("{seed}-{index}.json"));
                println!("only Go refuses {}: {reason}", file.display());
                workspace::write(&file, line)?;
                wrongly_accepted += 1;
            }
        }
    }
    println!("both accept {accepted} chains");
    for (reason, count) in &extra_rejections {
        println!("only we refuse {count}: {reason}");
    }
    ensure!(
        wrongly_accepted == 0,
        "we accept {wrongly_accepted} chains that Go refuses"
    );
    let extra_rejections: usize = extra_rejections.values().sum();
    ensure!(
        extra_rejections <= MAX_EXTRA_REJECTIONS,
        "we refuse {extra_rejections} chains that Go accepts"
    );
    // If nearly all chains passed, or nearly all failed, the comparison would prove little.
    ensure!(
        (CHAINS / 5..CHAINS * 4 / 5).contains(&accepted),
        "the chains are too alike"
    );
    Ok(())
}

/// Decodes a JSON array of base64-encoded DER certificates.
fn decode_certificates(json: &Value) -> Result<Vec<Vec<u8>>> {
    let texts = json.as_array().into_iter().flatten();
    let decoded = texts.map(|text| BASE64_STANDARD.decode(text.as_str()?).ok());
    decoded.collect::<Option<_>>().context("no certificates")
}
