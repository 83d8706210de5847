//! The container image: an archive in the format of OCI, which `podman load`, `docker load` and `ctr images import` read.
//!
//! The image has no shell and no libraries, only the program with its names, CA certificates, licences, `/tmp`, and a
//! directory for the data.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use xtask::contents::Part;

use super::{
    VERSION,
    archive::{Archiver, checksum, gzip, place},
    build::Architecture,
    packages,
};

/// Folder for the data, below which is the default data directory.
const DATA: &str = "/var/lib/etcd";

/// Where the server looks for the system's CA certificates. A backup to S3 needs them.
const AUTHORITIES: &str = "etc/ssl/certs/ca-certificates.crt";

/// Mozilla's authorities as PEM. Those of this machine may include private ones, and would differ between two builds.
fn authorities() -> String {
    let mut pem = "Mozilla's CA certificates, under https://cdla.dev/permissive-2-0/\n".to_owned();
    for certificate in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
        pem += "-----BEGIN CERTIFICATE-----\n";
        // A line has 64 characters.
        pem.extend(
            certificate
                .chunks(48)
                .map(|line| STANDARD.encode(line) + "\n"),
        );
        pem += "-----END CERTIFICATE-----\n";
    }
    pem
}

/// What a container of the image runs unless its user says otherwise.
fn settings() -> Value {
    json!({
        "Env": [
            "PATH=/usr/local/bin",
            "DEFAULT_ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
            "DEFAULT_ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379",
        ],
        // `run IMAGE etcdctl …` works too, because the first argument selects the program.
        "Entrypoint": ["etcd"],
        "WorkingDir": DATA,
        "Volumes": {DATA: {}},
        "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
        // Docker uses this; it is not in the standard, so Podman does not. The times are in nanoseconds.
        "Healthcheck": {
            "Test": ["CMD", "etcdctl", "endpoint", "health"],
            "Interval": 10_000_000_000_u64,
            "Timeout": 10_000_000_000_u64,
            "StartPeriod": 60_000_000_000_u64,
        },
    })
}

/// Makes an image in `archive`. `dir` is an empty folder for its parts.
pub fn image(
    archiver: &Archiver,
    program: &Path,
    architecture: &Architecture,
    dir: &Path,
    archive: &Path,
) -> Result<()> {
    let cannot = || format!("cannot write {}", dir.display());
    let root = dir.join("root");
    packages::install(program, &root.join("usr/local/bin"))?;
    let documents = root.join("usr/local/share/doc/node-bin");
    architecture.describe(&documents, Some(Part::data("webpki-root-certs")?))?;
    // Docker and Podman provide this file, `ctr run` does not.
    place(
        &root.join("etc/hosts"),
        "127.0.0.1 localhost\n::1 localhost\n",
        0o644,
    )?;
    place(&root.join(AUTHORITIES), authorities(), 0o644)?;
    // The container may run as any user.
    for writable in [&DATA[1..], "tmp"].map(|path| root.join(path)) {
        fs::create_dir_all(&writable).with_context(cannot)?;
        fs::set_permissions(&writable, Permissions::from_mode(0o1777)).with_context(cannot)?;
    }

    let layer = dir.join("layer.tar");
    archiver.tar(&root, &["."], &layer)?;
    let content = checksum(&layer)?;
    gzip(&layer)?;
    let layout = dir.join("layout");
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs).with_context(cannot)?;
    // Moves a file to the blobs, whose names are their checksums.
    let blob = |file: &Path, kind: &str| {
        let sum = checksum(file)?;
        let size = fs::metadata(file).with_context(cannot)?.len();
        fs::rename(file, blobs.join(&sum)).with_context(cannot)?;
        let kind = format!("application/vnd.oci.image.{kind}");
        anyhow::Ok(json!({"mediaType": kind, "digest": format!("sha256:{sum}"), "size": size}))
    };
    let write = |value: Value| {
        let file = dir.join("part.json");
        place(&file, value.to_string(), 0o644)?;
        anyhow::Ok(file)
    };
    let layer = blob(&dir.join("layer.tar.gz"), "layer.v1.tar+gzip")?;
    let config = write(json!({
        "created": archiver.date()?,
        "architecture": architecture.package,
        "os": "linux",
        "config": settings(),
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{content}")]},
    }))?;
    let config = blob(&config, "config.v1+json")?;
    let manifest = write(json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": [layer],
    }))?;
    let mut manifest = blob(&manifest, "manifest.v1+json")?;
    let name = format!("localhost/node-bin:{VERSION}");
    manifest["annotations"] = json!({
        // Of containerd and Docker, and of Podman.
        "io.containerd.image.name": name,
        "org.opencontainers.image.ref.name": name,
    });
    let path = |part: &Value| {
        part["digest"]
            .as_str()
            .map(|sum| format!("blobs/{}", sum.replace(':', "/")))
    };
    for (file, content) in [
        ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
        (
            "index.json",
            json!({"schemaVersion": 2, "manifests": [manifest]}),
        ),
        // Docker before version 25 reads only this file.
        (
            "manifest.json",
            json!([{"Config": path(&config), "RepoTags": [name], "Layers": [path(&layer)]}]),
        ),
    ] {
        place(&layout.join(file), content.to_string(), 0o644)?;
    }
    // Trivy and Syft cannot open an image whose top-level names begin with `./`.
    let names = ["blobs", "index.json", "manifest.json", "oci-layout"];
    archiver.tar(&layout, &names, archive)
}

#[cfg(test)]
mod tests {
    use transport_http::tls::{Tls, TlsSettings};

    use super::*;

    #[test]
    fn the_server_can_load_the_authorities() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(authorities().matches("BEGIN CERTIFICATE").count() > 100);
        fs::write(&file, authorities()).unwrap();
        let settings = TlsSettings {
            trusted_ca_file: Some(file.path().into()),
            ..TlsSettings::default()
        };
        Tls::load(settings, &Default::default()).unwrap();
    }
}
