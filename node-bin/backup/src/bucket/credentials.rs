//! S3 credentials, from environment variables, a credentials file or an IAM role.
//!
//! Invariant: no metadata service is contacted unless an environment variable requests it. Left to itself,
//! `object_store` falls back to a metadata service whenever it has no other source of credentials. To prevent that, it
//! is always given this module's credential provider, and the role settings are validated here.

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use configparser::ini::Ini;
use object_store::{
    CredentialProvider, Error, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider},
};

use super::{
    Environment,
    failure::{classify_error, is_rejection, is_request_error},
    http::{Client, Dialer},
    variables::{check_header_value, normalize_origin, normalize_origin_and_path, read_bool},
};
use crate::{envelope::read_keys, error::BackupError};

/// Number of retries when fetching role credentials. The caller also retries its own request.
const MAX_RETRIES: usize = 1;

/// The source of the credentials.
#[derive(Debug)]
pub(super) enum Credentials {
    Fixed(Arc<AwsCredential>),
    /// A credentials file. It is read for each request, so that keys can be rotated without a restart.
    File {
        path: PathBuf,
        profile: String,
    },
    /// An IAM role. The provider refreshes the role's credentials before they expire.
    Role(AwsCredentialProvider),
}

impl Credentials {
    /// Selects the first source of credentials whose environment variables are set. `sts` is the default STS endpoint
    /// for exchanging a web identity token.
    pub(super) fn find(
        environment: Environment<'_>,
        sts: Option<String>,
        dialer: &Arc<Dialer>,
    ) -> Result<Credentials, BackupError> {
        if let Some(keys) = parse_keys(|name| environment(&name.to_uppercase()))? {
            return Ok(Credentials::Fixed(keys));
        }
        if let Some(path) = environment("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from) {
            let profile = environment("AWS_PROFILE").unwrap_or_else(|| "default".into());
            return Ok(Credentials::File { path, profile });
        }
        // `object_store` exposes its credential providers only through a fully built client.
        let client = role_builder(environment, sts)?
            .with_bucket_name("unused")
            .with_http_connector(Client::new(dialer.clone(), false))
            .with_retry(RetryConfig {
                max_retries: MAX_RETRIES,
                ..RetryConfig::default()
            })
            .build();
        let client = client.map_err(|error| BackupError::Client(classify_error(error)))?;
        Ok(Credentials::Role(client.credentials().clone()))
    }
}

/// Builds the settings for a web identity, a container role or an instance role.
fn role_builder(
    environment: Environment<'_>,
    sts: Option<String>,
) -> Result<AmazonS3Builder, BackupError> {
    let builder = AmazonS3Builder::new();
    let required_var = |variable| {
        let missing = BackupError::Variable(variable, "must be set to use the configured IAM role");
        environment(variable).ok_or(missing)
    };
    if let Some(file) = environment("AWS_WEB_IDENTITY_TOKEN_FILE") {
        let session = environment("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "etcd-backup".into());
        const STS_ENDPOINT_VAR: &str = "AWS_ENDPOINT_URL_STS";
        let sts = required_var(STS_ENDPOINT_VAR).or_else(|missing| sts.ok_or(missing))?;
        return Ok(builder
            .with_config(Key::WebIdentityTokenFile, file)
            .with_config(Key::RoleArn, required_var("AWS_ROLE_ARN")?)
            .with_config(Key::RoleSessionName, session)
            // The MinIO Operator selects the tenant by the path.
            .with_config(
                Key::StsEndpoint,
                normalize_origin_and_path(STS_ENDPOINT_VAR, &sts)?,
            ));
    }
    const RELATIVE_URI_VAR: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
    if let Some(path) = environment(RELATIVE_URI_VAR) {
        // The value is appended to a host address, so it must start with `/` or it could change the host.
        return if path.starts_with('/') {
            Ok(builder.with_config(Key::ContainerCredentialsRelativeUri, path))
        } else {
            Err(BackupError::Variable(
                RELATIVE_URI_VAR,
                "must begin with a slash",
            ))
        };
    }
    if let Some(url) = environment("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        let file = required_var("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
        return Ok(builder
            .with_config(Key::ContainerCredentialsFullUri, url)
            .with_config(Key::ContainerAuthorizationTokenFile, file));
    }
    if read_bool(environment, "AWS_EC2_METADATA_DISABLED")? != Some(false) {
        return Err(BackupError::NoCredentials);
    }
    const METADATA_ENDPOINT_VAR: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
    Ok(match environment(METADATA_ENDPOINT_VAR) {
        Some(url) => builder.with_metadata_endpoint(normalize_origin(METADATA_ENDPOINT_VAR, &url)?),
        None => builder,
    })
}

fn parse_keys(
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<Option<Arc<AwsCredential>>, BackupError> {
    let (Some(key_id), Some(secret_key)) =
        (lookup("aws_access_key_id"), lookup("aws_secret_access_key"))
    else {
        return Ok(None);
    };
    let token =
        lookup("aws_session_token").map(|token| check_header_value("the session token", token));
    Ok(Some(Arc::new(AwsCredential {
        key_id: check_header_value("the access key", key_id)?,
        secret_key,
        token: token.transpose()?,
    })))
}

fn read_profile(path: &Path, profile: &str) -> Result<Arc<AwsCredential>, BackupError> {
    let heading = format!("[{profile}]");
    read_keys(path, |text| {
        let mut ini = Ini::new_cs();
        // A secret key may contain `#` and `;`.
        ini.set_inline_comment_symbols(Some(&[]));
        let sections = ini.read(text.to_string())?;
        let lookup = |name: &str| {
            let mut settings = sections.get(profile)?.iter();
            let (_, value) = settings.find(|(key, _)| key.eq_ignore_ascii_case(name))?;
            value.clone().filter(|value| !value.is_empty())
        };
        let keys = parse_keys(lookup).map_err(|error| error.to_string())?;
        keys.ok_or_else(|| format!("{heading} needs aws_access_key_id and aws_secret_access_key"))
    })
}

async fn fetch_role_credentials(role: &AwsCredentialProvider) -> io::Result<Arc<AwsCredential>> {
    let keys = role.get_credential().await.map_err(|error| {
        if is_request_error(&error) {
            classify_error(error)
        } else {
            // The token file is missing, or the response contains no credentials.
            io::Error::new(ErrorKind::PermissionDenied, classify_error(error))
        }
    })?;
    let token = keys.token.as_deref().unwrap_or_default();
    check_header_value(
        "the access key or session token",
        format!("{}{token}", keys.key_id),
    )
    .map_err(io::Error::other)?;
    Ok(keys)
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let keys = match self {
            Credentials::Fixed(keys) => Ok(keys.clone()),
            Credentials::File { path, profile } => read_profile(path, profile)
                .map_err(|error| io::Error::new(ErrorKind::PermissionDenied, error.to_string())),
            Credentials::Role(role) => fetch_role_credentials(role).await.map_err(|error| {
                // An error from the credentials service must not be mistaken for one from the bucket.
                let kind = if is_rejection(&error) {
                    ErrorKind::PermissionDenied
                } else {
                    ErrorKind::Other
                };
                io::Error::new(
                    kind,
                    format!("cannot get credentials for the IAM role: {error}"),
                )
            }),
        };
        keys.map_err(|error| Error::Generic {
            store: "S3",
            source: error.into(),
        })
    }
}
