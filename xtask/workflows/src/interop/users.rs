//! Two node-bin members and one etcd member with auth enabled: tokens are valid on every member, and permissions are
//! enforced during an alarm.
//!
//! During an alarm, etcd 3.5 members do not check permissions when they apply an entry. If a node-bin member proposed a
//! denied request, it would change the data of those members only.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{AuthDisableRequest, AuthUserListRequest, alarm_request::AlarmAction},
};
use testkit::request::{self, put};
use tonic::Code;

use super::{
    ETCD_INDEX, FLAGS,
    directory::{
        add_user_request, authenticated_client, log_in, nospace_alarm_request, set_up_users,
    },
    mixed_cluster,
};
use crate::{
    client::{Client, block_on, clients},
    go_etcd::GoEtcd,
    process::eventually,
    steps::{CHANGE_TIMEOUT, check_members_consistent},
};

/// A user with permission for all keys that begin with its name.
const USER: &str = "ann";
/// A key that only root may use.
const SECRET: &str = "secret";

pub(super) fn users(server: &Path, etcd: &GoEtcd) -> Result<()> {
    mixed_cluster(server, etcd, FLAGS)?.run(|cluster| {
        let endpoints = cluster.endpoints();
        block_on(set_up_users(&endpoints[0]))?;
        let members = clients(&endpoints)?;
        for issuer in &endpoints {
            let token = log_in(issuer, USER)?;
            for (index, member) in members.iter().enumerate() {
                let member = member.with_auth_token(Some(&token));
                let permitted_put = || expect_code(&member, put(USER, ""), Code::Ok);
                if index == ETCD_INDEX {
                    // A token names the index before its login. etcd waits only for that one, so it can reject a new token.
                    eventually(CHANGE_TIMEOUT, permitted_put)?;
                } else {
                    permitted_put()?;
                }
                expect_code(&member, put(SECRET, ""), Code::PermissionDenied)?;
            }
        }
        println!("a token of each member is valid at every member");
        check_permissions_during_alarm(&endpoints, &members)?;
        // The other members may not have applied the auth disable yet. This waits for them.
        check_members_consistent(cluster)?;
        println!("a request that is denied during an alarm changes no member");
        Ok(())
    })
}

/// Disables auth at the end, so that the members' data can be compared.
fn check_permissions_during_alarm(endpoints: &[String], members: &[Client]) -> Result<()> {
    let root_token = log_in(&endpoints[ETCD_INDEX], "root")?;
    let root_client = members[0].with_auth_token(Some(&root_token));
    expect_code(&root_client, put(SECRET, ""), Code::Ok)?;
    expect_code(
        &root_client,
        nospace_alarm_request(AlarmAction::Activate),
        Code::Ok,
    )?;
    let token = log_in(&endpoints[0], USER)?;
    for member in &members[..ETCD_INDEX] {
        let delete = request::delete(SECRET, "");
        expect_code(
            &member.with_auth_token(Some(&token)),
            delete,
            Code::PermissionDenied,
        )?;
        expect_code(member, add_user_request("intruder"), Code::InvalidArgument)?;
    }
    for member in members {
        let users = block_on(
            member
                .with_auth_token(Some(&root_token))
                .call(AuthUserListRequest {}),
        )?
        .users;
        if users != [USER, "root"] {
            bail!("{} has the users {users:?}", member.endpoint);
        }
    }
    expect_code(
        &authenticated_client(&endpoints[0], "root")?,
        AuthDisableRequest {},
        Code::Ok,
    )
}

/// Sends a request and checks the status code of the response.
fn expect_code<R: Method>(member: &Client, request: R, code: Code) -> Result<()> {
    let response = block_on(member.call(request));
    let actual = response
        .as_ref()
        .map_or_else(|error| error.code(), |_| Code::Ok);
    ensure!(actual == code, "{code:?} was expected, not {response:?}");
    Ok(())
}
