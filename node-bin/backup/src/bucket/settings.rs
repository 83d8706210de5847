//! S3 settings, read from the URL and environment variables. Variable names follow the AWS tools where possible, and
//! `object_store` otherwise.

use std::{net::IpAddr, sync::Arc};

use object_store::{aws::AmazonS3Builder, path::Path};
use transport_http::net::Connector;

use super::{
    Environment,
    credentials::Credentials,
    http::{Dialer, parse_origin},
    variables::{check_header_value, normalize_origin, read_bool},
};
use crate::error::BackupError;

const VIRTUAL_HOSTED: &str = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST";
const ENCRYPTION: &str = "AWS_SERVER_SIDE_ENCRYPTION";
const KMS_KEY: &str = "AWS_SSE_KMS_KEY_ID";
const BUCKET_KEY: &str = "AWS_SSE_BUCKET_KEY_ENABLED";

pub(super) struct Settings {
    /// The S3 client builder, with everything configured except the HTTP client, retries and checksums.
    pub builder: AmazonS3Builder,
    pub dialer: Arc<Dialer>,
    pub root: Path,
    /// The prefix `bucket/path`. If path-style requests are sent to a virtual-hosted endpoint, it treats the bucket
    /// name as part of the key, so the objects end up under this prefix. Set only if the addressing style is ambiguous.
    pub bucket_prefixed_root: Option<Path>,
}

impl Settings {
    /// Reads the settings for `location`, which has the form `bucket/path`.
    pub(super) fn read(
        location: &str,
        environment: Environment<'_>,
        network: Arc<dyn Connector>,
    ) -> Result<Settings, BackupError> {
        let (bucket, root) = location.split_once('/').unwrap_or((location, ""));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let is_valid_bucket =
            bucket.starts_with(char::is_alphanumeric) && bucket.bytes().all(is_allowed);
        let root = Path::parse(root)
            .ok()
            .filter(|_| is_valid_bucket && !root.contains('?'));
        let root = root.ok_or(BackupError::Url)?;
        let endpoint = environment("AWS_ENDPOINT_URL").ok_or(BackupError::NoEndpoint)?;
        let endpoint = normalize_origin("AWS_ENDPOINT_URL", &endpoint)?;
        let region = environment("AWS_REGION").or_else(|| environment("AWS_DEFAULT_REGION"));
        let region =
            check_header_value("the region", region.unwrap_or_else(|| "us-east-1".into()))?;
        let ca_file = environment("AWS_CA_BUNDLE").map(Into::into);
        let dialer = Arc::new(Dialer::new(network, ca_file));
        let credentials = Credentials::find(
            environment,
            default_sts_endpoint(&endpoint, &region),
            &dialer,
        )?;

        let is_virtual = read_bool(environment, VIRTUAL_HOSTED)?;
        let is_ip_address =
            parse_origin(&endpoint).is_some_and(|url| url.host().parse::<IpAddr>().is_ok());
        let host = format!("://{bucket}.");
        let host_includes_bucket = endpoint.contains(&host) && !is_ip_address;
        let endpoint = match is_virtual {
            Some(true) if is_ip_address => {
                return Err(BackupError::Variable(
                    VIRTUAL_HOSTED,
                    "needs an endpoint with a host name",
                ));
            }
            Some(true) if !host_includes_bucket => endpoint.replacen("://", &host, 1),
            _ => endpoint,
        };
        // A host name that starts with the bucket name, such as `backups.example.com`, may be a virtual-hosted endpoint
        // or a server that hosts many buckets. The sender cannot find out which, because it only writes.
        let bucket_prefixed_root = (host_includes_bucket && is_virtual.is_none())
            .then(|| Path::from(bucket).parts().chain(root.parts()).collect());
        let builder = AmazonS3Builder::new()
            .with_endpoint(endpoint)
            .with_virtual_hosted_style_request(is_virtual == Some(true))
            .with_credentials(Arc::new(credentials))
            .with_bucket_name(bucket)
            .with_region(region)
            // Some services do not support bulk deletes.
            .with_disable_bulk_delete(true);
        Ok(Settings {
            builder: with_encryption(builder, environment)?,
            dialer,
            root,
            bucket_prefixed_root,
        })
    }
}

/// Returns the STS endpoint for an AWS S3 endpoint. Other providers have no default, so that a web identity token is
/// never sent to a third party.
fn default_sts_endpoint(endpoint: &str, region: &str) -> Option<String> {
    let domains = [".amazonaws.com", ".amazonaws.com.cn"];
    let domain = domains
        .into_iter()
        .find(|suffix| endpoint.ends_with(suffix))?;
    Some(format!("https://sts.{region}{domain}"))
}

/// Configures server-side encryption.
fn with_encryption(
    builder: AmazonS3Builder,
    environment: Environment<'_>,
) -> Result<AmazonS3Builder, BackupError> {
    let kind = environment(ENCRYPTION);
    let invalid = |variable, rule| Err(BackupError::Variable(variable, rule));
    let bucket_key = read_bool(environment, BUCKET_KEY)?.map(|is_on| is_on.to_string());
    let variables = [
        (ENCRYPTION, kind.clone()),
        (KMS_KEY, environment(KMS_KEY)),
        (BUCKET_KEY, bucket_key),
    ];
    let has_kms = match kind.as_deref() {
        None | Some("AES256") => false,
        Some("aws:kms" | "aws:kms:dsse") => true,
        Some(_) => return invalid(ENCRYPTION, "must be AES256, aws:kms or aws:kms:dsse"),
    };
    let mut variables =
        (variables.into_iter()).filter_map(|(variable, value)| Some((variable, value?)));
    variables.try_fold(builder, |builder, (variable, value)| {
        if variable != ENCRYPTION && !has_kms {
            return invalid(variable, "needs AWS_SERVER_SIDE_ENCRYPTION=aws:kms");
        }
        // `object_store` does not export the type of these configuration keys, so parse them from strings.
        match variable.to_ascii_lowercase().parse() {
            Ok(key) => Ok(builder.with_config(key, check_header_value(variable, value)?)),
            Err(_) => invalid(variable, "is not supported"),
        }
    })
}
