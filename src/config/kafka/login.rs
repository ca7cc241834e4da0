//! Logins that cannot work in this build. librdkafka would wait for ever with some of them, and
//! advises to recompile it for others.

use super::{Properties, is_true};
use crate::os::text_file::suspect;

const WITH_PASSWORD: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];

/// Returns why no broker can accept this login.
pub fn objection(properties: &Properties) -> Option<String> {
    let is_oidc = properties.get("sasl.oauthbearer.method") == Some("oidc");
    let cause = if is_oidc && !cfg!(feature = "oidc") {
        "sasl.oauthbearer.method: OAUTHBEARER with OIDC needs a build with the Cargo feature `oidc`"
            .into()
    } else if properties.protocol().starts_with("sasl_") {
        of_mechanism(properties, is_oidc)?
    } else {
        return None;
    };
    let gssapi = cfg!(feature = "gssapi").then_some("GSSAPI");
    let built: Vec<_> = WITH_PASSWORD
        .into_iter()
        .chain(["OAUTHBEARER"])
        .chain(gssapi)
        .collect();
    Some(format!(
        "kafka.properties.{cause}. This build logs in with sasl.mechanism {}, or with a client certificate",
        built.join(", ")
    ))
}

/// Returns why the clients would not use the tokens of `[kafka.token]`.
pub fn objection_to_token(properties: &Properties) -> Option<String> {
    let is_other = |value: &str| !["OAUTHBEARER", Properties::UNREADABLE].contains(&value);
    let protocol = properties.protocol();
    let unsecured = properties.get("enable.sasl.oauthbearer.unsecure.jwt");
    let why = if !protocol.starts_with("sasl_") && protocol != Properties::UNREADABLE {
        r#"security.protocol: [kafka.token] needs "SASL_SSL" or "SASL_PLAINTEXT""#
    } else if properties.get("sasl.mechanism").is_some_and(is_other) {
        r#"sasl.mechanism: [kafka.token] needs "OAUTHBEARER""#
    } else if properties.get("sasl.oauthbearer.method") == Some("oidc") {
        "sasl.oauthbearer.method: OIDC and [kafka.token] are two sources of tokens; leave one out"
    } else if unsecured.is_some_and(is_true) {
        "enable.sasl.oauthbearer.unsecure.jwt: it and [kafka.token] are two sources of tokens; leave one out"
    } else {
        return None;
    };
    Some(format!("kafka.properties.{why}"))
}

fn of_mechanism(properties: &Properties, is_oidc: bool) -> Option<String> {
    let is_missing = |name: &&str| properties.get(name).is_none();
    let why = match properties.get("sasl.mechanism") {
        None | Some("GSSAPI") if cfg!(feature = "gssapi") => return None,
        None => "not set, and its default GSSAPI (Kerberos) needs a build with the Cargo feature `gssapi`".into(),
        Some("GSSAPI") => "GSSAPI (Kerberos) needs a build with the Cargo feature `gssapi`".into(),
        Some("OAUTHBEARER") => {
            let is_unsecured = properties.get("enable.sasl.oauthbearer.unsecure.jwt");
            // A plugin can register the callback that supplies tokens.
            let has_plugin = !is_missing(&"plugin.library.paths");
            if is_oidc || has_plugin || is_unsecured.is_some_and(is_true) {
                return None;
            }
            "OAUTHBEARER has no source of tokens; set kafka.token.file, kafka.token.command or kafka.token.aws_msk, or sasl.oauthbearer.method = \"oidc\"".into()
        }
        // A file that cannot be read is reported when a client is made.
        Some(Properties::UNREADABLE) => return None,
        Some(mechanism) if WITH_PASSWORD.contains(&mechanism) => {
            let missing = ["sasl.username", "sasl.password"].into_iter().find(is_missing)?;
            format!("{mechanism} needs {missing}, in [kafka.properties] or [kafka.property_files]")
        }
        Some("AWS_MSK_IAM") => "AWS_MSK_IAM is not supported; write OAUTHBEARER, and set kafka.token.aws_msk to the region".into(),
        // The name is not shown, as it may be a misplaced secret.
        Some(_) => "no such mechanism".into(),
    };
    Some(format!("sasl.mechanism: {why}"))
}

/// Names what was probably saved with the user or the password by mistake.
pub fn hint(properties: &Properties) -> Option<String> {
    ["sasl.password", "sasl.username"].iter().find_map(|name| {
        // librdkafka drops leading blanks.
        let suspect = suspect(properties.get(name)?.trim_start())?;
        Some(format!("the value of {name} {suspect}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sasl(more: &[(&str, &str)]) -> Properties {
        let all = [("security.protocol", "sasl_ssl")].iter().chain(more);
        Properties(all.map(|&(n, v)| (n.into(), v.into())).collect())
    }

    #[test]
    fn a_login_that_cannot_work_names_the_mechanisms_that_do() {
        let mut cases = vec![
            (
                sasl(&[("sasl.mechanism", "OAUTHBEARER")]),
                "no source of tokens; set kafka.token.file",
            ),
            (
                sasl(&[("sasl.mechanism", "AWS_MSK_IAM")]),
                "AWS_MSK_IAM is not supported",
            ),
            (sasl(&[("sasl.mechanism", "HUNTER2")]), "no such mechanism"),
            (
                sasl(&[("sasl.mechanism", "PLAIN"), ("sasl.username", "u")]),
                "needs sasl.password",
            ),
        ];
        if !cfg!(feature = "gssapi") {
            cases.push((sasl(&[]), "not set"));
            cases.push((sasl(&[("sasl.mechanism", "GSSAPI")]), "`gssapi`"));
        }
        if !cfg!(feature = "oidc") {
            cases.push((sasl(&[("sasl.oauthbearer.method", "oidc")]), "`oidc`"));
        }
        for (properties, cause) in cases {
            let said = objection(&properties).expect(cause);
            assert!(
                said.contains(cause) && said.contains("SCRAM-SHA-512"),
                "{said}"
            );
            assert!(!said.contains("HUNTER2"), "{said}");
        }
    }

    #[test]
    fn a_token_that_would_not_be_used_is_refused() {
        assert_eq!(objection_to_token(&sasl(&[])), None);
        let plaintext = objection_to_token(&Properties(Vec::new()));
        assert!(plaintext.unwrap().contains("security.protocol"));
        for property in [
            ("sasl.mechanism", "PLAIN"),
            ("sasl.oauthbearer.method", "oidc"),
            ("enable.sasl.oauthbearer.unsecure.jwt", "true"),
        ] {
            let said = objection_to_token(&sasl(&[property])).unwrap();
            assert!(said.contains(property.0), "{said}");
        }
    }

    #[test]
    fn librdkafkas_own_tokens_and_a_mechanism_without_sasl_pass() {
        let mechanism = ("sasl.mechanism", "OAUTHBEARER");
        let unsecured = ("enable.sasl.oauthbearer.unsecure.jwt", "true");
        assert_eq!(objection(&sasl(&[mechanism, unsecured])), None);
        let unused = Properties(vec![(mechanism.0.into(), mechanism.1.into())]);
        assert_eq!(objection(&unused), None);
    }
}
