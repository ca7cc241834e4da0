//! Logins that cannot work in this build. librdkafka would wait for ever with some of them, and
//! advises to recompile it for others.

use super::{Properties, is_true};
use crate::text_file::suspect;

const WITH_PASSWORD: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];

/// Mechanisms of other clients. An unknown name is not shown, as it may be a misplaced secret.
const FOREIGN: [&str; 1] = ["AWS_MSK_IAM"];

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
    let oidc = cfg!(feature = "oidc").then_some("OAUTHBEARER with OIDC");
    let built: Vec<_> = WITH_PASSWORD
        .into_iter()
        .chain(gssapi)
        .chain(oidc)
        .collect();
    Some(format!(
        "kafka.properties.{cause}. This build logs in with sasl.mechanism {}, or with a client certificate",
        built.join(", ")
    ))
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
            "OAUTHBEARER has no source of tokens; sasl.oauthbearer.method = \"oidc\" is one, in a build with the Cargo feature `oidc`".into()
        }
        // A file that cannot be read is reported when a client is made.
        Some(Properties::UNREADABLE) => return None,
        Some(mechanism) if WITH_PASSWORD.contains(&mechanism) => {
            let missing = ["sasl.username", "sasl.password"].into_iter().find(is_missing)?;
            format!("{mechanism} needs {missing}, in [kafka.properties] or [kafka.property_files]")
        }
        Some(mechanism) if FOREIGN.contains(&mechanism) => format!("{mechanism} is not supported"),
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
                "no source of tokens",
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
    fn librdkafkas_own_tokens_and_a_mechanism_without_sasl_pass() {
        let mechanism = ("sasl.mechanism", "OAUTHBEARER");
        let unsecured = ("enable.sasl.oauthbearer.unsecure.jwt", "true");
        assert_eq!(objection(&sasl(&[mechanism, unsecured])), None);
        let unused = Properties(vec![(mechanism.0.into(), mechanism.1.into())]);
        assert_eq!(objection(&unused), None);
    }
}
