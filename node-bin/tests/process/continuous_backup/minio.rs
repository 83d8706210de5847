//! A real S3 server on loopback.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use testkit::{free_port, process::Process, workspace};

use crate::{member::eventually_slow, real_clients::Curl};

const ROOT_CREDENTIALS: [&str; 2] = ["tester", "only-for-this-test"];

/// A `minio` server with the bucket `backups`, which has object lock enabled.
pub(super) struct Minio {
    process: Process,
    curl: Curl,
    pub endpoint: String,
    dir: tempfile::TempDir,
}

fn find_binary() -> PathBuf {
    let target = workspace::target();
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = [target.join("minio/bin")]
        .into_iter()
        .chain(env::split_paths(&path));
    let binary = dirs
        .map(|dir| dir.join("minio"))
        .find(|file| file.is_file());
    binary.expect(
            "minio is not installed; run `micromamba create -p target/minio -c conda-forge minio-server`",
        )
}

impl Minio {
    /// Starts the server. It serves TLS if it is given a certificate and its key.
    pub(super) fn start(tls: Option<(&Path, &Path)>) -> Minio {
        let binary = find_binary();
        let curl = Curl::find();
        let dir = tempfile::tempdir().unwrap();
        if let Some((certificate, key)) = tls {
            fs::copy(certificate, dir.path().join("public.crt")).unwrap();
            fs::copy(key, dir.path().join("private.key")).unwrap();
        }
        let address = format!("127.0.0.1:{}", free_port());
        let mut server = Command::new(binary);
        server.current_dir(&dir).env_clear().env("HOME", dir.path());
        server.args([
            "server",
            "--quiet",
            "--certs-dir",
            ".",
            "--address",
            &address,
            "data",
        ]);
        server
            .env("MINIO_ROOT_USER", ROOT_CREDENTIALS[0])
            .env("MINIO_ROOT_PASSWORD", ROOT_CREDENTIALS[1]);
        // By default, MinIO would check for a newer release and open a second port.
        server
            .env("MINIO_UPDATE", "off")
            .env("MINIO_BROWSER", "off");
        let minio = Minio {
            process: Process::start(server.stdout(Stdio::null()).stderr(Stdio::null())).unwrap(),
            endpoint: format!("http{}://{address}", if tls.is_some() { "s" } else { "" }),
            curl,
            dir,
        };
        let unsigned_payload_header = "x-amz-content-sha256: UNSIGNED-PAYLOAD";
        let create_bucket_args = [
            "-XPUT",
            "-H",
            unsigned_payload_header,
            "-H",
            "x-amz-bucket-object-lock-enabled: true",
        ];
        eventually_slow("serving S3", || {
            minio
                .signed_request("s3", "/backups", &create_bucket_args)
                .is_some()
        });
        minio
    }

    /// Sends a request signed as the root user, and returns the response body if it succeeds.
    fn signed_request(&self, service: &str, path: &str, arguments: &[&str]) -> Option<String> {
        let scheme = format!("aws:amz:us-east-1:{service}");
        let user = ROOT_CREDENTIALS.join(":");
        // Skip verification, because the test itself created the certificate.
        let signing_args = [
            "--insecure",
            "--noproxy",
            "*",
            "--aws-sigv4",
            &scheme,
            "--user",
            &user,
        ];
        let url = format!("{}{path}", self.endpoint);
        let response = self
            .curl
            .request(&url, &[&signing_args, arguments].concat())
            .ok()?;
        (response.status == 200).then_some(response.body)
    }

    /// Creates a credentials file with temporary keys that permit only these actions.
    pub(super) fn credentials_for(&self, actions: &[&str]) -> PathBuf {
        let policy = format!(
            r#"Policy={{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Action":{actions:?},"Resource":["arn:aws:s3:::backups","arn:aws:s3:::backups/*"]}}]}}"#
        );
        let form = [
            "-d",
            "Action=AssumeRole&Version=2011-06-15",
            "--data-urlencode",
            &policy,
        ];
        let xml = eventually_slow("given keys", || self.signed_request("sts", "/", &form));
        let [id, secret, token] = ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|tag| {
            xml.split_once(&format!("<{tag}>"))
                .unwrap()
                .1
                .split_once('<')
                .unwrap()
                .0
        });
        let path = self.dir.path().join(id);
        let text = format!(
            "[other]\naws_access_key_id = wrong\n[default]\naws_access_key_id = {id}\n\
             aws_secret_access_key = {secret}\naws_session_token = {token}\n"
        );
        fs::write(&path, text).unwrap();
        path
    }

    /// Removes all objects, as if the disk had been replaced. Object lock forbids doing that through the API.
    pub(super) fn empty_bucket(&self) {
        let files = fs::read_dir(self.dir.path().join("data/backups")).unwrap();
        files.for_each(|file| fs::remove_dir_all(file.unwrap().path()).unwrap());
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.child), signal).unwrap();
    }
}
