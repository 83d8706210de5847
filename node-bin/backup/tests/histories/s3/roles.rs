//! Tests of IAM role credentials. The mock S3 service also acts as the services that issue them.

use std::{fs, sync::Arc};

use super::{
    mock_s3::{CREDENTIALS, MockS3, Variables, error_response},
    round_trip, small_member, start,
};
use crate::harness::until;

const TOKEN: &str = "token-of-the-pod";
const CREDENTIALS_JSON: &str = r#"{"AccessKeyId":"ROLE","SecretAccessKey":"s","Token":"t","Expiration":"2100-01-01T00:00:00Z"}"#;
const CREDENTIALS_XML: &str = "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
    <AccessKeyId>ROLE</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
    <Expiration>2100-01-01T00:00:00Z</Expiration>\
    </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>";

/// Creates a service that accepts only the role's credentials.
fn service_with_role() -> Arc<MockS3> {
    let service = Arc::<MockS3>::default();
    service.intercept(|request| {
        let token = request.query.get("WebIdentityToken");
        let signature = request.header("authorization");
        let body = match &request.path[..] {
            "/" | "/sts/Tenant-1" if token.is_some_and(|token| token == TOKEN) => CREDENTIALS_XML,
            "/pod" if signature == TOKEN => CREDENTIALS_JSON,
            "/task" | "/latest/meta-data/iam/security-credentials/role" => CREDENTIALS_JSON,
            "/latest/api/token" | "/latest/meta-data/iam/security-credentials/" => "role",
            _ if signature.contains("Credential=ROLE/")
                && request.header("x-amz-security-token") == "t" =>
            {
                return None;
            }
            _ => return Some(error_response(403, "AccessDenied")),
        };
        Some((200, body.into()))
    });
    service
}

#[tokio::test]
async fn each_role_type_gets_credentials_and_contacts_only_its_own_service() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token").display().to_string();
    fs::write(&file, TOKEN).unwrap();
    let web_identity = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &file[..]),
        ("AWS_ROLE_ARN", "arn"),
        ("AWS_ENDPOINT_URL_STS", "http://sts.test"),
    ];
    #[rustfmt::skip]
    let cases: [(Variables, _); 4] = [
        (&web_identity, "sts.test:80"),
        (&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://agent.test/pod"), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &file)], "agent.test:80"),
        (&[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/task")], "169.254.170.2:80"),
        (&[("AWS_EC2_METADATA_DISABLED", "false"), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://instance.test")], "instance.test:80"),
    ];
    for (variables, expected_address) in cases {
        let service = service_with_role();
        round_trip(small_member(), &service, variables).await;
        let dialed_addresses = service.dialed_addresses.lock();
        assert_eq!(dialed_addresses[0], expected_address);
        assert!(
            dialed_addresses
                .iter()
                .all(|address| address == expected_address || address == "s3.test:80")
        );
    }
}

#[tokio::test]
async fn an_sts_endpoint_may_have_a_path() {
    let dir = tempfile::tempdir().unwrap();
    let service = service_with_role();
    let file = dir.path().join("token").display().to_string();
    fs::write(&file, TOKEN).unwrap();
    let web_identity = |endpoint| {
        [
            ("AWS_WEB_IDENTITY_TOKEN_FILE", &file[..]),
            ("AWS_ROLE_ARN", "arn"),
            ("AWS_ENDPOINT_URL_STS", endpoint),
        ]
    };
    for invalid in [
        "sts.test/sts/a/b",
        "http://sts.test/a b",
        "http://sts.test/a?b",
    ] {
        let error = service.destination(&web_identity(invalid)).err().unwrap();
        assert!(error.to_string().contains("[/PATH]"), "{error}");
    }
    round_trip(
        small_member(),
        &service,
        &web_identity("http://sts.test:4223/sts/Tenant-1"),
    )
    .await;
    assert_eq!(service.dialed_addresses.lock()[0], "sts.test:4223");
    assert_eq!(service.requests.lock()[0].path, "/sts/Tenant-1");
}

#[tokio::test]
async fn a_missing_or_rejected_token_is_reported_until_a_valid_one_appears() {
    let dir = tempfile::tempdir().unwrap();
    let service = service_with_role();
    let mut member = small_member();
    let file = dir.path().join("token").display().to_string();
    let web_identity = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", &file[..]),
        ("AWS_ROLE_ARN", "arn"),
        ("AWS_ENDPOINT_URL_STS", "http://sts.test"),
    ];
    start(&mut member, &service, &web_identity);
    until("reported", || member.failures("denied") > 0.0).await;
    fs::write(&file, "hidden").unwrap();
    until("refused", || service.requests.lock().len() > 1).await;
    let error = service
        .archive(&web_identity)
        .histories()
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains("credentials for the IAM role") && !error.contains("hidden"),
        "{error}"
    );
    fs::write(&file, TOKEN).unwrap();
    member.wait_until_covered().await;
}

#[test]
fn incomplete_settings_are_rejected_without_contacting_a_metadata_service() {
    let service = Arc::<MockS3>::default();
    #[rustfmt::skip]
    let cases: [(Variables, _); 9] = [
        (&[], "AWS_EC2_METADATA_DISABLED=false"),
        (&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://instance.test")], "AWS_EC2_METADATA_DISABLED=false"),
        (&[("AWS_EC2_METADATA_DISABLED", "no")], "must be true or false"),
        (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"), ("AWS_ROLE_ARN", "arn")], "AWS_ENDPOINT_URL_STS must be set"),
        (&[("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"), ("AWS_ENDPOINT_URL", "https://s3.amazonaws.com")], "AWS_ROLE_ARN must be set"),
        (&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://agent.test")], "TOKEN_FILE must be set"),
        (&[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "@other.test/")], "must begin with a slash"),
        (&[CREDENTIALS[0], CREDENTIALS[1], ("AWS_SERVER_SIDE_ENCRYPTION", "aes")], "must be AES256"),
        (&[CREDENTIALS[0], CREDENTIALS[1], ("AWS_SSE_KMS_KEY_ID", "key")], "needs AWS_SERVER_SIDE_ENCRYPTION"),
    ];
    for (variables, expected) in cases {
        let error = service.destination(variables).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert!(service.dialed_addresses.lock().is_empty());
}
