//! Protects data that earlier releases wrote to the wrong directory.
//!
//! Releases up to 0.1.1 mistook a first argument such as `--data-dir=/var/lib/etcd` for the program name and dropped it.
//! The member then kept its data wherever the remaining settings pointed, usually in `./NAME.etcd`. Now that the flag
//! takes effect, the same command line would start the member without that data. Only the operator knows which copy is
//! the right one, so the member exits instead.
//!
//! Invariant: the check never modifies any files. It fails only if the directory that an earlier release used differs
//! from the configured one and holds data.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{self, Path},
};

use super::{Config, LoadError, Outcome, command_line, invalid, load, table::find};

/// Fails if an earlier release ignored the first of these arguments and, as a result, stored a member's data elsewhere.
/// `args` starts right after the path of the executable.
pub fn check(args: &[String], variables: &[(String, String)]) -> Result<(), LoadError> {
    let Some((first, rest)) = args.split_first() else {
        return Ok(());
    };
    let Some((flag, value)) = first.split_once('=') else {
        return Ok(());
    };
    if !flag.starts_with('-') || Path::new(first).file_name() != Some("etcd".as_ref()) {
        return Ok(());
    }
    let Some(setting) = find(flag.trim_start_matches('-')) else {
        return Ok(());
    };
    // A configuration file overrides every other flag. It may also be a pipe, which can be read only once.
    if setting.name != "config-file" && has_config_file(rest, variables) {
        return Ok(());
    }
    // Ignore the environment variable for this flag. Setting both is now an error, but reporting that first would lead
    // the operator to unset the variable, which may be the only record of where the data is.
    let mut other_variables = variables.to_vec();
    other_variables.retain(|(name, _)| *name != setting.env_var());
    let (Some(earlier), Some(current)) = (config(rest, variables), config(args, &other_variables))
    else {
        return Ok(());
    };

    // Earlier releases honor both the environment variable and the two-argument form of the flag. Suggest the variable
    // if it is already set, because a flag and its variable must not both be given.
    let mut advice = if other_variables.len() < variables.len() {
        format!("remove the argument and set {}={value}", setting.env_var())
    } else {
        format!("pass the flag as two arguments: {flag} {value}")
    };
    let (contents, stray, configured) = if has_moved(&earlier.member_dir(), &current.member_dir()) {
        if earlier.wal_dir() == current.wal_dir() {
            // Both configurations use the same WAL, which matches only the database in the earlier location.
            advice =
                "first move the stray `member` directory there, replacing any older one".into();
        }
        ("data", earlier.data_dir, current.data_dir)
    } else if has_moved(&earlier.wal_dir(), &current.wal_dir()) {
        // The database has advanced together with the WAL in the earlier location, so no other WAL matches it.
        advice = format!("first move the WAL files there, and then {advice}");
        ("write-ahead log", earlier.wal_dir(), current.wal_dir())
    } else {
        return Ok(());
    };
    let [stray, configured] = [stray, configured].map(|dir| path::absolute(&dir).unwrap_or(dir));
    let stray = stray.display();
    let configured = configured.display();
    invalid(format!(
        "found a member's {contents} in {stray}, but the flags now select {configured}. node-bin 0.1.1 and earlier ignored \
         the first argument, {first}, so the newest data may be in {stray}. To continue with {stray}, remove that \
         argument; if this runs in a container, make sure that the directory is on a volume. To use {configured} \
         instead, {advice}"
    ))
}

fn has_config_file(args: &[String], variables: &[(String, String)]) -> bool {
    let is_file = |(name, path): &(String, String)| name == "ETCD_CONFIG_FILE" && !path.is_empty();
    variables.iter().any(is_file)
        || command_line::parse(args).is_ok_and(|line| !line.settings.text("config-file").is_empty())
}

/// Returns the configuration, if these arguments would start a member.
fn config(args: &[String], variables: &[(String, String)]) -> Option<Box<Config>> {
    match load(args, variables, &mut Vec::new()) {
        Ok(Outcome::Run(config)) => Some(config),
        Ok(Outcome::Print(_)) | Err(_) => None,
    }
}

/// Whether `earlier` has content and is not the same directory as `current`, even through a link or a bind mount.
fn has_moved(earlier: &Path, current: &Path) -> bool {
    let identity = |dir| fs::metadata(dir).map(|dir| (dir.dev(), dir.ino())).ok();
    let has_content = fs::read_dir(earlier).is_ok_and(|mut entries| entries.next().is_some());
    has_content && identity(earlier) != identity(current)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    /// Creates a temporary directory whose `old` subdirectory is a member's data directory.
    fn root_with_old_data() -> TempDir {
        let root = tempfile::tempdir().unwrap();
        let wal = root.path().join("old/member/wal");
        fs::create_dir_all(&wal).unwrap();
        fs::write(wal.join("0.wal"), "").unwrap();
        root
    }

    /// Runs the check with `@` as a placeholder for the root directory. Returns the error with the same placeholder.
    fn check_error(root: &TempDir, line: &str, variables: &[(&str, &str)]) -> Option<String> {
        let root = root.path().to_str().unwrap();
        let expand = |text: &str| text.replace('@', root);
        let args: Vec<_> = line.split(' ').map(expand).collect();
        let variables = variables.iter();
        let variables = variables.map(|(name, value)| (name.to_string(), expand(value)));
        let error = check(&args, &variables.collect::<Vec<_>>()).err()?;
        Some(error.to_string().replace(root, "@"))
    }

    #[test]
    fn a_flag_that_bypasses_existing_data_is_reported_with_the_old_and_new_path() {
        let root = root_with_old_data();
        fs::create_dir_all(root.path().join("n.etcd/member/snap")).unwrap();
        let file = format!("data-dir: {}/new\n", root.path().display());
        fs::write(root.path().join("etcd"), file).unwrap();
        let old_dir_env = &[("ETCD_DATA_DIR", "@/old")][..];
        for (line, variables, stray, configured) in [
            (
                "--data-dir=@/a/etcd --name=@/n",
                &[][..],
                "@/n.etcd",
                "@/a/etcd",
            ),
            ("-data-dir=@/a/etcd/", old_dir_env, "@/old", "@/a/etcd/"),
            (
                "--wal-dir=@/a/etcd",
                old_dir_env,
                "@/old/member/wal",
                "@/a/etcd",
            ),
            ("--config-file=@/etcd", old_dir_env, "@/old", "@/new"),
        ] {
            let error = check_error(&root, line, variables).expect(line);
            let expected = format!("in {stray}, but the flags now select {configured}.");
            assert!(error.contains(&expected), "{line}: {error}");
        }
    }

    #[test]
    fn the_suggested_data_dir_fix_causes_no_env_conflict_and_no_missing_wal() {
        let root = root_with_old_data();
        let old_dir_env = [("ETCD_DATA_DIR", "@/old")];
        let data_dir_error = check_error(&root, "--data-dir=@/a/etcd", &old_dir_env).unwrap();
        assert!(
            data_dir_error.ends_with("set ETCD_DATA_DIR=@/a/etcd"),
            "{data_dir_error}"
        );
        let shared_wal_error =
            check_error(&root, "--data-dir=@/a/etcd --wal-dir=@/wal", &old_dir_env).unwrap();
        assert!(
            shared_wal_error.contains("first move the stray `member`"),
            "{shared_wal_error}"
        );
        let wal_dir_error = check_error(&root, "--wal-dir=@/a/etcd", &old_dir_env).unwrap();
        assert!(
            wal_dir_error.contains("first move the WAL files"),
            "{wal_dir_error}"
        );
    }

    #[test]
    fn command_lines_that_do_not_bypass_existing_data_are_accepted() {
        let root = root_with_old_data();
        symlink("old", root.path().join("etcd")).unwrap();
        let old_dir_env = &[("ETCD_DATA_DIR", "@/old")][..];
        for (line, variables) in [
            // The argument was never dropped.
            ("--data-dir @/a/etcd", old_dir_env),
            ("--name=n --data-dir=@/a/etcd", old_dir_env),
            ("--data-dir=@/a/data", old_dir_env),
            ("etcd --data-dir=@/a/etcd", old_dir_env),
            // Dropping the argument did not change where the data is stored.
            ("--data-dir=@/a/etcd --data-dir=@/old", &[]),
            ("--log-outputs=@/a/etcd", old_dir_env),
            ("--data-dir=@/etcd", old_dir_env),
            // The earlier location is empty.
            ("--data-dir=@/a/etcd --name=@/n", &[]),
            // No member starts.
            ("--data-dir=@/a/etcd --version", old_dir_env),
        ] {
            assert_eq!(check_error(&root, line, variables), None, "{line}");
        }
    }
}
