//! Finds AWS credentials where AWS's own tools do.

use anyhow::{anyhow, bail};
use reqsign_aws_core::{
    AssumeRoleWithWebIdentityCredentialProvider as WebIdentity, Credential,
    DefaultCredentialProvider, ECSCredentialProvider as Container,
    IMDSv2CredentialProvider as Instance, ProcessCredentialProvider as Process,
};
use reqsign_core::{Context, Env, ProvideCredentialDyn};

use super::system::System;

/// Characters of an error, which may quote a whole error page.
const MAX_ERROR_LENGTH: usize = 300;

type Provider = dyn ProvideCredentialDyn<Credential = Credential>;

/// Returns the credentials of the first provider that is configured. reqsign's own chain skips one
/// that fails, which hides the cause and may log in with the node's role instead of the pod's.
pub async fn find(env: impl Env) -> anyhow::Result<Credential> {
    let context = Context::new()
        .with_env(env)
        .with_file_read(System)
        .with_http_send(System)
        .with_command_execute(System)
        .with_crypto(System);
    let local = DefaultCredentialProvider::builder()
        .no_web_identity()
        .no_process()
        .no_ecs()
        .no_imds();
    let providers: [(&str, Box<Provider>); 5] = [
        ("credentials of the AWS profile", Box::new(local.build())),
        ("web identity", Box::new(WebIdentity::default())),
        ("credential_process", Box::new(Process::default())),
        ("container credentials", Box::new(Container::default())),
        (
            "no other AWS credentials were found; instance metadata",
            Box::new(Instance::default()),
        ),
    ];
    for (name, provider) in providers {
        let found = provider.provide_credential_dyn(&context).await;
        // The error's sources are left out: that of a parser may quote a secret.
        let found = found.map_err(|error| {
            let text: String = error.to_string().chars().take(MAX_ERROR_LENGTH).collect();
            anyhow!("{name}: {text}")
        })?;
        if let Some(credential) = found {
            return Ok(credential);
        }
    }
    bail!(
        "no AWS credentials were found: give the pod, task or instance a role, or set AWS_PROFILE, \
         or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    )
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use axum::{
        Router,
        http::{HeaderMap, StatusCode},
        routing::{any, get},
    };
    use reqsign_core::StaticEnv;
    use tokio::net::TcpListener;

    use super::*;

    const JSON: &str = r#"{"Version":1,"AccessKeyId":"FROM_JSON","SecretAccessKey":"hunter2","Token":"t","Expiration":"2100-01-01T00:00:00Z"}"#;

    const XML: &str = "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
        <AccessKeyId>FROM_STS</AccessKeyId><SecretAccessKey>hunter2</SecretAccessKey><SessionToken>t</SessionToken>\
        <Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
        </AssumeRoleWithWebIdentityResponse>";

    /// The id of the key that is found, or the error.
    async fn found(home: &Path, variables: &[(&str, &str)]) -> String {
        let all = [("AWS_EC2_METADATA_DISABLED", "true")].iter();
        let all = all.chain(variables).map(|&(n, v)| (n.into(), v.into()));
        let env = StaticEnv {
            home_dir: Some(home.into()),
            envs: all.collect(),
        };
        match find(env).await {
            Ok(credential) => credential.access_key_id,
            Err(error) => format!("{error:#}"),
        }
    }

    async fn serve(routes: Router) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async { axum::serve(listener, routes).await });
        url
    }

    #[tokio::test]
    async fn variables_come_before_profiles() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        let none = found(home, &[]).await;
        assert!(none.starts_with("no AWS credentials"), "{none}");

        fs::create_dir(home.join(".aws")).unwrap();
        let keys = "[default]\naws_access_key_id = FROM_FILE\naws_secret_access_key = s\n";
        fs::write(home.join(".aws/credentials"), keys).unwrap();
        let json = home.join("json");
        fs::write(&json, JSON).unwrap();
        let helper = format!("[profile p]\ncredential_process = cat {}\n", json.display());
        fs::write(home.join(".aws/config"), helper).unwrap();
        assert_eq!(found(home, &[]).await, "FROM_FILE");
        assert_eq!(found(home, &[("AWS_PROFILE", "p")]).await, "FROM_JSON");
        let keys = [
            ("AWS_ACCESS_KEY_ID", "FROM_ENV"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
        ];
        assert_eq!(found(home, &keys).await, "FROM_ENV");
    }

    #[tokio::test]
    async fn a_role_of_a_pod_is_used_and_its_failure_is_not_skipped() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        let container = |headers: HeaderMap| async move {
            assert_eq!(headers["authorization"], "identity");
            JSON
        };
        let container = serve(Router::new().route("/role", get(container))).await + "/role";
        let sts = serve(Router::new().fallback(any(async || XML))).await;
        let denying = serve(Router::new().fallback(any(async || StatusCode::FORBIDDEN))).await;
        let file = home.join("token");
        fs::write(&file, "identity").unwrap();
        let file = file.to_str().unwrap();
        let mut variables = vec![
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", container.as_str()),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
        ];
        assert_eq!(found(home, &variables).await, "FROM_JSON");
        variables.extend([
            ("AWS_REGION", "eu-central-1"),
            ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/walpost"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", file),
            ("AWS_ENDPOINT_URL_STS", &sts),
        ]);
        assert_eq!(found(home, &variables).await, "FROM_STS");
        variables.push(("AWS_ENDPOINT_URL_STS", &denying));
        let error = found(home, &variables).await;
        assert!(
            error.starts_with("web identity: ") && error.contains("403"),
            "{error}"
        );
    }
}
