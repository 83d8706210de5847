//! The container image: an OCI archive that `podman load`, `docker load` and `ctr images import` can read.
//!
//! The image has no shell and no libraries. It contains only the binary and its symlinks, CA certificates, licences,
//! `/tmp`, and a directory for the data.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use xtask::sbom::Component;

use super::{
    VERSION,
    archive::{Archiver, checksum, gzip, write_file},
    build::Architecture,
    packages,
};

/// The volume for the data, which contains the default data directory.
const DATA_VOLUME: &str = "/var/lib/etcd";

/// Where the server looks for the system's CA certificates. A backup to S3 needs them.
const CA_BUNDLE_PATH: &str = "etc/ssl/certs/ca-certificates.crt";

/// Mozilla's CA certificates as PEM. This machine's bundle may include private CAs, and would differ between builds.
fn ca_bundle() -> String {
    let mut pem = "Mozilla's CA certificates, under https://cdla.dev/permissive-2-0/\n".to_owned();
    for certificate in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
        pem += "-----BEGIN CERTIFICATE-----\n";
        // 48 bytes encode to one PEM line of 64 characters.
        pem.extend(
            certificate
                .chunks(48)
                .map(|line| STANDARD.encode(line) + "\n"),
        );
        pem += "-----END CERTIFICATE-----\n";
    }
    pem
}

/// The default configuration of a container that runs the image.
fn container_config() -> Value {
    json!({
        "Env": [
            "PATH=/usr/local/bin",
            "DEFAULT_ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
            "DEFAULT_ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379",
        ],
        // `run IMAGE etcdctl …` works too, because the first argument selects the tool.
        "Entrypoint": ["etcd"],
        "WorkingDir": DATA_VOLUME,
        "Volumes": {DATA_VOLUME: {}},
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

/// Builds the image and writes it to `archive`. `dir` is an empty staging directory.
pub fn build_image(
    archiver: &Archiver,
    binary: &Path,
    architecture: &Architecture,
    dir: &Path,
    archive: &Path,
) -> Result<()> {
    let error_context = || format!("cannot write {}", dir.display());
    let root = dir.join("root");
    packages::install(binary, &root.join("usr/local/bin"))?;
    let doc_dir = root.join("usr/local/share/doc/node-bin");
    architecture.write_licences(&doc_dir, Some(Component::data_crate("webpki-root-certs")?))?;
    // Docker and Podman provide this file, `ctr run` does not.
    write_file(
        &root.join("etc/hosts"),
        "127.0.0.1 localhost\n::1 localhost\n",
        0o644,
    )?;
    write_file(&root.join(CA_BUNDLE_PATH), ca_bundle(), 0o644)?;
    // The container may run as any user.
    for writable in [&DATA_VOLUME[1..], "tmp"].map(|path| root.join(path)) {
        fs::create_dir_all(&writable).with_context(error_context)?;
        fs::set_permissions(&writable, Permissions::from_mode(0o1777))
            .with_context(error_context)?;
    }

    let layer = dir.join("layer.tar");
    archiver.tar(&root, &["."], &layer)?;
    let diff_id = checksum(&layer)?;
    gzip(&layer)?;
    let layout = dir.join("layout");
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs).with_context(error_context)?;
    // Moves a file into the blob store, where it is named by its checksum.
    let add_blob = |file: &Path, kind: &str| {
        let digest = checksum(file)?;
        let size = fs::metadata(file).with_context(error_context)?.len();
        fs::rename(file, blobs.join(&digest)).with_context(error_context)?;
        let kind = format!("application/vnd.oci.image.{kind}");
        anyhow::Ok(json!({"mediaType": kind, "digest": format!("sha256:{digest}"), "size": size}))
    };
    let write_json = |value: Value| {
        let file = dir.join("part.json");
        write_file(&file, value.to_string(), 0o644)?;
        anyhow::Ok(file)
    };
    let layer = add_blob(&dir.join("layer.tar.gz"), "layer.v1.tar+gzip")?;
    let config = write_json(json!({
        "created": archiver.date(),
        "architecture": architecture.debian_name,
        "os": "linux",
        "config": container_config(),
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{diff_id}")]},
    }))?;
    let config = add_blob(&config, "config.v1+json")?;
    let manifest = write_json(json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config,
        "layers": [layer],
    }))?;
    let mut manifest = add_blob(&manifest, "manifest.v1+json")?;
    let name = format!("localhost/node-bin:{VERSION}");
    manifest["annotations"] = json!({
        // The first is for containerd and Docker, the second for Podman.
        "io.containerd.image.name": name,
        "org.opencontainers.image.ref.name": name,
    });
    let blob_path = |descriptor: &Value| {
        descriptor["digest"]
            .as_str()
            .map(|digest| format!("blobs/{}", digest.replace(':', "/")))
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
            json!([{"Config": blob_path(&config), "RepoTags": [name], "Layers": [blob_path(&layer)]}]),
        ),
    ] {
        write_file(&layout.join(file), content.to_string(), 0o644)?;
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
    fn the_server_can_load_the_ca_bundle() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(ca_bundle().matches("BEGIN CERTIFICATE").count() > 100);
        fs::write(&file, ca_bundle()).unwrap();
        let settings = TlsSettings {
            trusted_ca_file: Some(file.path().into()),
            ..TlsSettings::default()
        };
        Tls::load(settings, &Default::default()).unwrap();
    }
}
