//! Users, roles and their permissions.

use anyhow::Result;

use crate::etcdctl::{Etcdctl, parse_revision};

const ROOT: Option<&str> = Some("root:toor");
const ANN: Option<&str> = Some("ann:new");
const DENIED: &str = "permission denied";

/// Adds users and roles, turns authentication on, checks the permissions, and removes everything.
pub fn check_users_and_roles(ctl: &mut Etcdctl) -> Result<()> {
    // Use a single endpoint, because one member might not yet have applied what another has acknowledged.
    ctl.endpoints.truncate(1);
    ctl.expect_all(&[
        ("role add gardener", "Role gardener created\n"),
        (
            "role grant-permission gardener read fruit/ --prefix",
            "Role gardener updated\n",
        ),
        (
            "role grant-permission gardener readwrite shed",
            "Role gardener updated\n",
        ),
        (
            "role grant-permission gardener write weeds/a weeds/m",
            "Role gardener updated\n",
        ),
        (
            "role get gardener",
            "Role gardener\nKV Read:\n\t[fruit/, fruit0) (prefix fruit/)\n\tshed\nKV Write:\n\tshed\n\t[weeds/a, weeds/m)\n",
        ),
        (
            "role revoke-permission gardener weeds/a weeds/m",
            "Permission of range [weeds/a, weeds/m) is revoked from role gardener\n",
        ),
        ("role add empty", "Role empty created\n"),
        ("role list", "empty\ngardener\n"),
        ("role delete empty", "Role empty deleted\n"),
        ("user add root:toor", "User root created\n"),
        ("user add ann:old", "User ann created\n"),
        ("user add bob --new-user-password=b", "User bob created\n"),
        ("user list", "ann\nbob\nroot\n"),
        (
            "user grant-role ann gardener",
            "Role gardener is granted to user ann\n",
        ),
        ("user get ann", "User: ann\nRoles: gardener\n"),
    ])?;
    ctl.expect_with_input(
        "user passwd ann --interactive=false",
        "new\n",
        "Password updated\n",
    )?;
    ctl.expect_error("user add ann:again", "user name already exists")?;
    ctl.expect_error("user grant-role ann nobody", "role name not found")?;
    ctl.expect_error("role get nobody", "role name not found")?;
    ctl.run("user get ann --detail")?;
    ctl.run("auth enable")?;
    check_permissions(ctl)?;
    ctl.user = ROOT;
    ctl.expect_all(&[
        (
            "user revoke-role ann gardener",
            "Role gardener is revoked from user ann\n",
        ),
        ("user delete bob", "User bob deleted\n"),
    ])?;
    ctl.user = ANN;
    ctl.expect_error("get shed", DENIED)?;
    ctl.user = ROOT;
    ctl.expect("auth disable", "Authentication Disabled\n")?;
    ctl.user = None;
    ctl.expect("get shed", "shed\ntools\n")
}

/// Checks the permissions without a user, with a wrong password, as a user and as root.
fn check_permissions(ctl: &mut Etcdctl) -> Result<()> {
    ctl.user = None;
    ctl.expect_error("get fruit/a", "user name is empty")?;
    ctl.user = Some("ann:old");
    ctl.expect_error("get fruit/a", "invalid user ID or password")?;
    ctl.user = ANN;
    ctl.expect("get --prefix fruit/", "")?;
    let put_revision = parse_revision(&ctl.run("put shed tools -w json")?)?;
    ctl.expect_error("put fruit/a red", DENIED)?;
    ctl.expect_error("get --prefix f", DENIED)?;
    ctl.expect_error("user add eve:e", DENIED)?;
    ctl.expect_error("compaction 1", DENIED)?;
    let mut watch = ctl.start(&format!("watch --rev={} --prefix fruit/", put_revision + 1))?;
    ctl.user = ROOT;
    if ctl.has_command("auth status")? {
        ctl.run("auth status")?;
    }
    ctl.expect("put fruit/a red", "OK\n")?;
    watch.expect("PUT\nfruit/a\nred\n")
}
