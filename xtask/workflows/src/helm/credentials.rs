//! The Secrets of a release with mutual TLS and a root password.

use anyhow::Result;
use rcgen::{CertificateParams, DistinguishedName, DnType};
use serde_json::{Value, json};
use testkit::authority::{Authority, LEAF};

use super::namespace::Namespace;

/// What a client needs to use a secured release.
pub struct Credentials {
    pub password: String,
    /// The Secret with the client's certificate.
    pub client_secret: String,
}

impl Credentials {
    /// Creates the Secrets, and adds their names to the chart's values.
    pub fn create(namespace: &Namespace, release: &str, values: &mut Value) -> Result<Credentials> {
        let create_secret = |suffix: &str, data: Value| {
            let name = format!("{release}-{suffix}");
            let manifest = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data});
            namespace.create_object(&manifest).map(|()| name)
        };
        let authority = Authority::new("chart test CA");
        let create_tls_secret = |suffix: &str, hosts: &[&str]| {
            let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
            let mut params = CertificateParams::new(hosts)?;
            // No common name, as in the certificates that the chart requests from cert-manager.
            params.distinguished_name = DistinguishedName::new();
            params
                .distinguished_name
                .push(DnType::OrganizationName, release);
            let (certificate, key) = authority.sign(params, LEAF.key_algorithm);
            create_secret(
                suffix,
                json!({"tls.crt": certificate, "tls.key": key, "ca.crt": authority.pem()}),
            )
        };
        let pod_wildcard = format!("*.{release}-headless.{}.svc.cluster.local", namespace.name);
        let password = format!("{:032x}", rand::random::<u128>());
        values["tls"] = json!({
            "client": {"existingSecret": create_tls_secret("server", &[&pod_wildcard, release, "127.0.0.1"])?},
            "peer": {"existingSecret": create_tls_secret("peer", &[&pod_wildcard])?},
        });
        values["rootPassword"] =
            json!({"existingSecret": create_secret("root", json!({"password": password}))?});
        // The writer logs in again after a restart, and the time spent hashing would count as a pause.
        values["extraArgs"] = json!(["--bcrypt-cost=4"]);
        Ok(Credentials {
            password,
            client_secret: create_tls_secret("client", &["client"])?,
        })
    }
}
