//! The keys for S3, from the environment or from a file.
//!
//! Invariant: `object_store` always gets this provider. Without one, it would ask a metadata service.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use object_store::{CredentialProvider, aws::AwsCredential};

use super::Environment;
use crate::{envelope::read_keys, error::BackupError};

/// Where the keys come from.
#[derive(Debug)]
pub(super) enum Credentials {
    Fixed(Arc<AwsCredential>),
    /// Read for each request, so that keys can be rotated without a restart.
    File {
        path: PathBuf,
        profile: String,
    },
}

impl Credentials {
    pub(super) fn find(environment: Environment<'_>) -> Result<Credentials, BackupError> {
        if let Some(keys) = keys(|name| environment(&name.to_uppercase()))? {
            return Ok(Credentials::Fixed(keys));
        }
        let path = environment("AWS_SHARED_CREDENTIALS_FILE").ok_or(BackupError::NoKeys)?;
        let path = PathBuf::from(path);
        let profile = environment("AWS_PROFILE").unwrap_or_else(|| "default".into());
        read(&path, &profile)?;
        Ok(Credentials::File { path, profile })
    }
}

/// `object_store` panics on a value that is not valid in a header.
pub(super) fn printable(name: &'static str, value: String) -> Result<String, BackupError> {
    match value.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(value),
        false => Err(BackupError::Unprintable(name)),
    }
}

fn keys(value: impl Fn(&str) -> Option<String>) -> Result<Option<Arc<AwsCredential>>, BackupError> {
    let (Some(key_id), Some(secret_key)) =
        (value("aws_access_key_id"), value("aws_secret_access_key"))
    else {
        return Ok(None);
    };
    let token = value("aws_session_token").map(|token| printable("the session token", token));
    Ok(Some(Arc::new(AwsCredential {
        key_id: printable("the access key", key_id)?,
        secret_key,
        token: token.transpose()?,
    })))
}

fn read(path: &Path, profile: &str) -> Result<Arc<AwsCredential>, BackupError> {
    let heading = format!("[{profile}]");
    read_keys(path, |text| {
        let value = |name: &str| {
            let lines = text.lines().map(str::trim);
            let section = lines.skip_while(|line| *line != heading).skip(1);
            let section = section.take_while(|line| !line.starts_with('['));
            let mut settings = section.filter_map(|line| line.split_once('='));
            let (_, value) = settings.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
            Some(value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        let keys = keys(value).map_err(|error| error.to_string())?;
        keys.ok_or_else(|| format!("{heading} needs aws_access_key_id and aws_secret_access_key"))
    })
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        match self {
            Credentials::Fixed(keys) => Ok(keys.clone()),
            Credentials::File { path, profile } => {
                read(path, profile).map_err(|error| object_store::Error::Unauthenticated {
                    path: path.display().to_string(),
                    source: error.into(),
                })
            }
        }
    }
}
