//! Tests the container image: unpacks it and runs it with a container runtime, with a read-only root, without
//! capabilities, and as a user that does not exist in the image.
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
    dist::archive::write_file,
    process::{Process, eventually},
    workspace,
};

/// How long to wait for the health check to succeed, and for the server to exit.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The image, unpacked.
struct Image {
    dir: PathBuf,
    /// The image's container configuration.
    container_config: Value,
}

/// Tests an image with arguments, with environment variables, and with neither.
pub fn run(image: &Path) -> Result<()> {
    let dir = crate::tempdir()?;
    let image = Image::unpack(image, dir.path())?;
    let tmp = fs::metadata(dir.path().join("rootfs/tmp")).context("the image has no /tmp")?;
    ensure!(
        tmp.permissions().mode() & 0o7777 == 0o1777,
        "not every user can write to /tmp"
    );
    image.check_serves(&[], &[], "default")?;
    image.check_serves(
        &[],
        &[
            "ETCD_NAME=n1",
            "ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2379",
        ],
        "n1",
    )?;
    // This is how etcd's own guide runs its image.
    image.check_serves(&["/usr/local/bin/etcd", "--name=n2"], &[], "n2")?;
    image.check_serves(&["--name=n3"], &[], "n3")?;
    image.check_serves(&["--data-dir=/var/lib/etcd", "--name=n4"], &[], "n4")?;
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
        let blob_path = |descriptor: &Value| {
            let digest = descriptor["digest"].as_str().unwrap_or_default();
            dir.join("layout/blobs").join(digest.replace(':', "/"))
        };
        let read_json = |path: &Path| {
            serde_json::from_str::<Value>(&workspace::read(path)?)
                .with_context(|| path.display().to_string())
        };
        let index = read_json(&dir.join("layout/index.json"))?;
        let manifest = read_json(&blob_path(&index["manifests"][0]))?;
        let mut config = read_json(&blob_path(&manifest["config"]))?;
        unpack(&blob_path(&manifest["layers"][0]), "rootfs", &[])?;
        Ok(Image {
            dir: dir.into(),
            container_config: config["config"].take(),
        })
    }

    /// Runs a container until its health check succeeds, then sends it requests as a user would.
    fn check_serves(&self, args: &[&str], variables: &[&str], name: &str) -> Result<()> {
        let data_dir = self.dir.join(name);
        let log = self.dir.join("log");
        let error_context = || format!("cannot prepare the container {name}");
        fs::create_dir_all(&data_dir).with_context(error_context)?;
        fs::set_permissions(&data_dir, Permissions::from_mode(0o777))
            .with_context(error_context)?;
        let json_array = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let to_json_values = |strings: &[&str]| {
            strings
                .iter()
                .map(|string| json!(string))
                .collect::<Vec<_>>()
        };
        let container_config = &self.container_config;
        let args = [
            json_array(&container_config["Entrypoint"]),
            to_json_values(args),
        ]
        .concat();
        let variables = [
            json_array(&container_config["Env"]),
            to_json_values(variables),
        ]
        .concat();
        let namespaces =
            ["pid", "mount", "ipc", "uts", "network"].map(|kind| json!({"type": kind}));
        let config = json!({
            "ociVersion": "1.0.2",
            "process": {
                "args": args,
                "env": variables,
                "cwd": container_config["WorkingDir"],
                "user": {"uid": 12345, "gid": 12345},
                "capabilities": {},
                "noNewPrivileges": true,
            },
            "root": {"path": "rootfs", "readonly": true},
            "mounts": [
                {"destination": "/proc", "type": "proc", "source": "proc"},
                {
                    "destination": container_config["WorkingDir"],
                    "type": "bind",
                    "source": data_dir,
                    "options": ["rbind", "rw"],
                },
            ],
            "linux": {"namespaces": namespaces},
        });
        write_file(&self.dir.join("config.json"), config.to_string(), 0o644)?;
        let mut run = self.runc_command("run", name);
        workspace::log_to(run.stdin(Stdio::null()), &log)?;
        let mut container = Process::start(&mut run)?;
        let exec = |command: &[&str]| {
            workspace::output_of(self.runc_command("exec", name).args(command)).map_err(|error| {
                anyhow!("{error:#}\n{}", workspace::read(&log).unwrap_or_default())
            })
        };
        let health_check = json_array(&container_config["Healthcheck"]["Test"]);
        let health_check: Vec<&str> = health_check
            .iter()
            .skip(1)
            .filter_map(Value::as_str)
            .collect();
        eventually(TIMEOUT, || match exec(&health_check) {
            Err(error) if container.is_running() => Err(error),
            result => Ok(result),
        })??;
        exec(&["etcdctl", "put", "greeting", "hello"])?;
        let members = exec(&["etcdctl", "member", "list"])?;
        if !members.contains(&format!(" {name},")) {
            bail!("the member is not {name}: {members}");
        }
        exec(&["etcdutl", "version"])?;
        workspace::run(&mut self.runc_command("kill", name))?;
        match container.wait(TIMEOUT)? {
            status if status.success() => Ok(()),
            status => bail!("the container {name} ended with {status}"),
        }
    }

    /// A `runc` command for a container.
    fn runc_command(&self, subcommand: &str, name: &str) -> Command {
        let mut runc = workspace::new_command("runc");
        runc.arg("--root").arg(self.dir.join("state"));
        runc.args([subcommand, name]).current_dir(&self.dir);
        runc
    }
}
