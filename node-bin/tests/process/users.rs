//! Tests of users and permissions with etcdctl.

use crate::{
    member::{MemberProcess, get, url},
    real_clients::Etcdctl,
};

/// Makes logins fast in unoptimised builds.
const CHEAP_HASHES: &str = "--bcrypt-cost=4";

/// Runs etcdctl against one member.
struct Ctl<'a> {
    etcdctl: Etcdctl,
    member: &'a MemberProcess,
}

impl Ctl<'_> {
    /// Runs a command as `name:password`. Returns the output of etcdctl, or its error.
    fn run_as(&self, user: &str, command: &str) -> Result<String, String> {
        let endpoint = url(self.member.ports.client);
        let mut arguments = vec!["--endpoints", &endpoint];
        if !user.is_empty() {
            arguments.extend(["--user", user]);
        }
        arguments.extend(command.split(' '));
        self.etcdctl.run(&arguments)
    }

    fn assert_succeeds(&self, user: &str, command: &str, expected: &str) {
        let output = self.run_as(user, command);
        assert_eq!(output.as_deref(), Ok(expected), "{command}");
    }

    fn assert_fails(&self, user: &str, command: &str, expected: &str) {
        let error = self.run_as(user, command).unwrap_err();
        assert!(error.contains(expected), "{command}: {error}");
    }

    /// Adds root and ann, who may use the keys from `a` to `c`, and turns auth on.
    fn enable_auth(&self) {
        for (command, expected) in [
            ("user add root:secret", "User root created\n"),
            ("user add ann:pw", "User ann created\n"),
            ("role add reader", "Role reader created\n"),
            (
                "role grant-permission reader readwrite a c",
                "Role reader updated\n",
            ),
            (
                "user grant-role ann reader",
                "Role reader is granted to user ann\n",
            ),
            (
                "user grant-role root root",
                "Role root is granted to user root\n",
            ),
            ("auth enable", "Authentication Enabled\n"),
        ] {
            self.assert_succeeds("", command, expected);
        }
    }
}

const ROOT: &str = "root:secret";
const ANN: &str = "ann:pw";

#[test]
#[ignore = "needs Go"]
fn etcdctl_manages_users_and_their_permissions() {
    let etcdctl = Etcdctl::find();
    let member = MemberProcess::start_in_temp_dir(&[CHEAP_HASHES]);
    let ctl = Ctl {
        etcdctl,
        member: &member,
    };
    ctl.enable_auth();
    ctl.assert_succeeds(ANN, "put a1 x", "OK\n");
    ctl.assert_succeeds(ANN, "get a1", "a1\nx\n");
    ctl.assert_succeeds(ANN, "user get ann", "User: ann\nRoles: reader\n");
    ctl.assert_fails(ANN, "put z x", "etcdserver: permission denied");
    ctl.assert_fails(ANN, "user list", "etcdserver: permission denied");
    ctl.assert_fails("", "get a1", "etcdserver: user name is empty");
    ctl.assert_fails(
        "ann:wrong",
        "get a1",
        "authentication failed, invalid user ID or password",
    );
    assert_eq!(get(member.ports.client, "/health").0, 200);

    ctl.assert_succeeds(
        ROOT,
        "auth status",
        "Authentication Status: true\nAuthRevision: 7\n",
    );
    ctl.assert_succeeds(ROOT, "user list", "ann\nroot\n");
    ctl.assert_succeeds(ROOT, "role list", "reader\n");
    let role = "Role reader\nKV Read:\n\t[a, c)\nKV Write:\n\t[a, c)\n";
    ctl.assert_succeeds(ROOT, "role get reader", role);
    let revoked = "Permission of range [a, c) is revoked from role reader\n";
    ctl.assert_succeeds(ROOT, "role revoke-permission reader a c", revoked);
    ctl.assert_fails(ANN, "get a1", "etcdserver: permission denied");
    ctl.assert_succeeds(ROOT, "user delete ann", "User ann deleted\n");
    ctl.assert_succeeds(ROOT, "role delete reader", "Role reader deleted\n");
    ctl.assert_fails(
        ROOT,
        "user delete root",
        "etcdserver: invalid auth management",
    );
    ctl.assert_succeeds(ROOT, "auth disable", "Authentication Disabled\n");
    ctl.assert_succeeds("", "get a1", "a1\nx\n");
}

#[test]
#[ignore = "needs Go"]
fn etcdctl_authenticates_with_jwt_tokens() {
    let etcdctl = Etcdctl::find();
    let key = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/member/auth/tests/fixtures/jwt/rsa.pem"
    );
    let token_flag = format!("--auth-token=jwt,sign-method=RS256,priv-key={key}");
    let member = MemberProcess::start_in_temp_dir(&[CHEAP_HASHES, &token_flag]);
    let ctl = Ctl {
        etcdctl,
        member: &member,
    };
    ctl.enable_auth();
    ctl.assert_succeeds(ANN, "put a1 x", "OK\n");
    ctl.assert_fails(ANN, "put z x", "etcdserver: permission denied");
}
