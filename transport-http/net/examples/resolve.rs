//! Runs lookups through the built-in resolver, with any C library. `cargo xtask interop dns` compares the output with
//! that of `xtask/peers/resolver`. This is a test tool, and the API that it uses is internal.
//!
//! Each argument is `HOST`, `ptr:ADDRESS` or `srv:NAME`, and produces one line, which is empty if the lookup fails.

use std::{env, io};

use transport_http_net::internal::{Dns, builtin_lookup, reverse_lookup};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    for argument in env::args().skip(1) {
        let results = lookup(&argument)
            .await
            .inspect_err(|error| eprintln!("{error}"));
        println!("{}", results.unwrap_or_default().join(" "));
    }
}

async fn lookup(argument: &str) -> io::Result<Vec<String>> {
    match argument.split_once(':') {
        Some(("ptr", address)) => {
            let names = reverse_lookup(address.parse().map_err(io::Error::other)?).await?;
            Ok(names
                .iter()
                .map(|name| name.trim_end_matches('.').into())
                .collect())
        }
        Some(("srv", name)) => {
            let services = Dns::system().services(name).await?.into_iter();
            let mut results: Vec<_> = services
                .map(|(host, port)| format!("{host}:{port}"))
                .collect();
            results.sort();
            Ok(results)
        }
        _ => {
            let addresses = builtin_lookup(argument, 0)?.into_iter();
            Ok(addresses.map(|address| address.ip().to_string()).collect())
        }
    }
}
