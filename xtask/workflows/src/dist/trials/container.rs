//! The container image: unpacked and run by a runtime of containers, with a root that cannot be written, without
//! capabilities, and as a user that the image does not know.
//!
//! The container has its own network, so the default ports are free.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Value, json};

use crate::{
    dist::archive::place,
    process::{Process, eventually},
    workspace,
};

/// Longest time until the health check succeeds, and until the server ends.
const DEADLINE: Duration = Duration::from_secs(60);

/// The image, unpacked.
struct Image {
    dir: PathBuf,
    /// Its settings for containers.
    settings: Value,
}

/// Tries an image with arguments, with variables and without both.
pub fn run(image: &Path) -> Result<()> {
    let dir = crate::tempdir()?;
    let image = Image::unpack(image, dir.path())?;
    let tmp = fs::metadata(dir.path().join("rootfs/tmp")).context("the image has no /tmp")?;
    ensure!(
        tmp.permissions().mode() & 0o7777 == 0o1777,
        "not every user can write to /tmp"
    );
    image.serves(&[], &[], "default")?;
    image.serves(
        &[],
        &[
            "ETCD_NAME=n1",
            "ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2379",
        ],
        "n1",
    )?;
    // As etcd's own guide runs its image.
    image.serves(&["/usr/local/bin/etcd", "--name=n2"], &[], "n2")?;
    image.serves(&["--name=n3"], &[], "n3")?;
    image.serves(&["--data-dir=/var/lib/etcd", "--name=n4"], &[], "n4")?;
    let has_member = dir.path().join("n4/member").is_dir();
    ensure!(has_member, "--data-dir has no effect as the first argument");
    Ok(())
}

impl Image {
    /// Follows the digests from the index to the files.
    fn unpack(archive: &Path, dir: &Path) -> Result<Image> {
        let unpack = |archive: &Path, to: &str, names: &[&str]| {
            let to = dir.join(to);
            workspace::create_dir(&to)?;
            let mut tar = workspace::command("tar --extract --file");
            workspace::run(tar.arg(archive).arg("--directory").arg(to).args(names))
        };
        // Scanners look for these exact names. tar fails if one is missing.
        let names = ["blobs", "index.json", "manifest.json", "oci-layout"];
        unpack(archive, "layout", &names)?;
        let blob = |part: &Value| {
            let digest = part["digest"].as_str().unwrap_or_default();
            dir.join("layout/blobs").join(digest.replace(':', "/"))
        };
        let read = |path: &Path| {
            serde_json::from_str::<Value>(&workspace::read(path)?)
                .with_context(|| path.display().to_string())
        };
        let index = read(&dir.join("layout/index.json"))?;
        let manifest = read(&blob(&index["manifests"][0]))?;
        let mut config = read(&blob(&manifest["config"]))?;
        unpack(&blob(&manifest["layers"][0]), "rootfs", &[])?;
        Ok(Image {
            dir: dir.into(),
            settings: config["config"].take(),
        })
    }

    /// Runs a container until its health check succeeds, then calls it as a user does.
    fn serves(&self, args: &[&str], variables: &[&str], name: &str) -> Result<()> {
        let data = self.dir.join(name);
        let log = self.dir.join("log");
        let cannot = || format!("cannot prepare the container {name}");
        fs::create_dir_all(&data).with_context(cannot)?;
        fs::set_permissions(&data, Permissions::from_mode(0o777)).with_context(cannot)?;
        let words = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let values = |words: &[&str]| words.iter().map(|word| json!(word)).collect::<Vec<_>>();
        let settings = &self.settings;
        let args = [words(&settings["Entrypoint"]), values(args)].concat();
        let variables = [words(&settings["Env"]), values(variables)].concat();
        let namespaces =
            ["pid", "mount", "ipc", "uts", "network"].map(|kind| json!({"type": kind}));
        let config = json!({
            "ociVersion": "1.0.2",
            "process": {
                "args": args,
                "env": variables,
                "cwd": settings["WorkingDir"],
                "user": {"uid": 12345, "gid": 12345},
                "capabilities": {},
                "noNewPrivileges": true,
            },
            "root": {"path": "rootfs", "readonly": true},
            "mounts": [
                {"destination": "/proc", "type": "proc", "source": "proc"},
                {
                    "destination": settings["WorkingDir"],
                    "type": "bind",
                    "source": data,
                    "options": ["rbind", "rw"],
                },
            ],
            "linux": {"namespaces": namespaces},
        });
        place(&self.dir.join("config.json"), config.to_string(), 0o644)?;
        let mut run = self.runtime("run", name);
        workspace::log_to(run.stdin(Stdio::null()), &log)?;
        let mut container = Process::start(&mut run)?;
        let inside = |command: &[&str]| {
            workspace::output_of(self.runtime("exec", name).args(command)).map_err(|error| {
                anyhow!("{error:#}\n{}", workspace::read(&log).unwrap_or_default())
            })
        };
        let check = words(&settings["Healthcheck"]["Test"]);
        let check: Vec<&str> = check.iter().skip(1).filter_map(Value::as_str).collect();
        eventually(DEADLINE, || match inside(&check) {
            Err(error) if container.is_running() => Err(error),
            done => Ok(done),
        })??;
        inside(&["etcdctl", "put", "greeting", "hello"])?;
        let members = inside(&["etcdctl", "member", "list"])?;
        if !members.contains(&format!(" {name},")) {
            bail!("the member is not {name}: {members}");
        }
        inside(&["etcdutl", "version"])?;
        workspace::run(&mut self.runtime("kill", name))?;
        match container.wait(DEADLINE)? {
            status if status.success() => Ok(()),
            status => bail!("the container {name} ended with {status}"),
        }
    }

    /// A command of the runtime for a container.
    fn runtime(&self, verb: &str, name: &str) -> Command {
        let mut runc = workspace::program("runc");
        runc.arg("--root").arg(self.dir.join("state"));
        runc.args([verb, name]).current_dir(&self.dir);
        runc
    }
}
