//! Two members of ours and one of Go with auth on: tokens are valid at every member, and permissions hold during an
//! alarm.
//!
//! During an alarm, members of 3.5 do not check permissions when they apply an entry. If one of our members proposed a
//! denied request, it would change the data of these members only.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{AuthDisableRequest, AuthUserListRequest, alarm_request::AlarmAction},
};
use testkit::request::{self, put};
use tonic::Code;

use super::{
    FLAGS, GO,
    directory::{alarm, log_in, logged_in, set_up_users, user},
    mixed_cluster,
};
use crate::{
    client::{Client, block_on, clients},
    go_etcd::GoEtcd,
    steps::same_everywhere,
};

/// A user with permission for all keys that begin with its name.
const USER: &str = "ann";
/// A key that only root may use.
const SECRET: &str = "secret";

pub(super) fn users(server: &Path, go: &GoEtcd) -> Result<()> {
    mixed_cluster(server, go, FLAGS)?.run(|cluster| {
        let endpoints = cluster.endpoints();
        block_on(set_up_users(&endpoints[0]))?;
        let members = clients(&endpoints)?;
        for issuer in &endpoints {
            let token = log_in(issuer, USER)?;
            for member in &members {
                let member = member.by(Some(&token));
                expect(&member, put(USER, ""), Code::Ok)?;
                expect(&member, put(SECRET, ""), Code::PermissionDenied)?;
            }
        }
        println!("a token of each member is valid at every member");
        rights_hold_under_an_alarm(&endpoints, &members)?;
        // The other members may apply later that auth is off; this waits for them.
        same_everywhere(cluster)?;
        println!("a request that is denied during an alarm changes no member");
        Ok(())
    })
}

/// Turns auth off at the end, so that the members' data can be compared.
fn rights_hold_under_an_alarm(endpoints: &[String], members: &[Client]) -> Result<()> {
    let root = log_in(&endpoints[GO], "root")?;
    let first = members[0].by(Some(&root));
    expect(&first, put(SECRET, ""), Code::Ok)?;
    expect(&first, alarm(AlarmAction::Activate), Code::Ok)?;
    let token = log_in(&endpoints[0], USER)?;
    for member in &members[..GO] {
        let delete = request::delete(SECRET, "");
        expect(&member.by(Some(&token)), delete, Code::PermissionDenied)?;
        expect(member, user("intruder"), Code::InvalidArgument)?;
    }
    for member in members {
        let users = block_on(member.by(Some(&root)).call(AuthUserListRequest {}))?.users;
        if users != [USER, "root"] {
            bail!("{} has the users {users:?}", member.endpoint);
        }
    }
    expect(
        &logged_in(&endpoints[0], "root")?,
        AuthDisableRequest {},
        Code::Ok,
    )
}

/// Sends a request and checks the code of the answer.
fn expect<R: Method>(member: &Client, request: R, code: Code) -> Result<()> {
    let answer = block_on(member.call(request));
    let found = answer
        .as_ref()
        .map_or_else(|error| error.code(), |_| Code::Ok);
    ensure!(found == code, "{code:?} was expected, not {answer:?}");
    Ok(())
}
