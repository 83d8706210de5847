//! Tests the tarballs: when unpacked outside the workspace, the files must be complete and the binaries must run. The
//! arm64 binaries run under `qemu-user`.

use std::{fs::File, io, path::Path, thread};

use anyhow::{Context, Result, ensure};

use crate::{
    cluster::Cluster,
    dist::{archive::write_file, build::Architecture, packages::ALIASES},
    etcdctl::Etcdctl,
    http_client, workspace,
};

/// Tests the tarball for an architecture.
pub fn run(tarball: &Path, architecture: &Architecture) -> Result<()> {
    let dir = crate::tempdir()?;
    let dir = dir.path();
    let mut unpack = workspace::command("tar --extract --strip-components=1 --file");
    workspace::run(unpack.arg(tarball).arg("--directory").arg(dir))?;
    let check = "sha256sum --check --quiet share/doc/node-bin/SHA256SUMS";
    workspace::run(workspace::command(check).current_dir(dir))?;
    let mut bin_dir = dir.join("bin");
    if !architecture.is_host() {
        let wrapper_dir = dir.join("emulated");
        for name in ALIASES {
            let binary = bin_dir.join(name);
            let script = format!(
                "#!/bin/sh\nexec qemu-{} {} \"$@\"\n",
                architecture.name,
                binary.display()
            );
            write_file(&wrapper_dir.join(name), script, 0o755)?;
        }
        bin_dir = wrapper_dir;
    }
    let mut cluster = Cluster::new(&[&bin_dir.join("etcd")], &["--enable-pprof"])?;
    // A container with a read-only root has no directory for temporary files.
    cluster.members[0].launcher = vec!["env".into(), format!("TMPDIR={}/none", dir.display())];
    cluster.run(|cluster| {
        check_cpu_profile(&cluster.members[0].client_url, dir)?;
        let mut etcdctl = Etcdctl::new(&bin_dir.join("etcdctl"), cluster.endpoints());
        etcdctl.expect_all(&[
            ("put greeting hello", "OK"),
            ("get greeting", "greeting hello"),
        ])?;
        let backup = dir.join("backup.db");
        etcdctl.run(&format!("snapshot save {}", backup.display()))?;
        let mut etcdutl = workspace::new_command(bin_dir.join("etcdutl"));
        workspace::output_of(etcdutl.args(["snapshot", "status"]).arg(backup)).map(drop)
    })
}

/// Takes a CPU profile of a busy member. It must contain node-bin's functions, and those of the runtime that calls
/// them.
fn check_cpu_profile(url: &str, dir: &Path) -> Result<()> {
    let file = dir.join("profile.gz");
    thread::scope(|scope| {
        let download = scope.spawn(|| {
            let url = format!("{url}/debug/pprof/profile?seconds=3");
            let mut body = http_client::open("GET", &url, &[], "", http_client::TIMEOUT)?.body;
            let saved = File::create(&file).and_then(|mut file| io::copy(&mut body, &mut file));
            saved.context("cannot save the profile")
        });
        while !download.is_finished() {
            http_client::get(&format!("{url}/metrics"))?;
        }
        download.join().ok().context("the download has panicked")?
    })?;
    let decompressed =
        workspace::output_of(workspace::command("gzip --decompress --stdout").arg(&file));
    let text = decompressed
        .ok()
        .with_context(|| format!("no profile: {}", workspace::read(&file).unwrap_or_default()))?;
    for name in ["node_telemetry::metrics", "tokio::runtime"] {
        ensure!(
            text.contains(name),
            "the CPU profile has no function of {name}: {text:?}"
        );
    }
    Ok(())
}
