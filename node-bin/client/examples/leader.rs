//! Campaigns in an election, leads for ten seconds, and resigns. Run two copies with different names to see leadership
//! pass from one to the other.

use std::{env, time::Duration};

use node_client::{Client, Config, Error};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let mut args = env::args().skip(1);
    let endpoints = args.next().unwrap_or_else(|| "127.0.0.1:2379".into());
    let name = args.next().unwrap_or_else(|| "me".into());
    let client = Client::new(Config::new(&endpoints))?;

    let candidate = client.contend("example", name.clone(), 5).await?;
    println!("{name} waits for its turn");
    candidate.acquire().await?;
    println!("{name} leads");
    tokio::select! {
        () = tokio::time::sleep(Duration::from_secs(10)) => candidate.leave().await,
        () = candidate.lost() => Err(Error::Expired),
    }
}
