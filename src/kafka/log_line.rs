//! What librdkafka logs of itself, sorted by what it is worth to a person.

use std::{borrow::Cow, time::Instant};

use super::tokens::Tokens;
use crate::{
    config::{Kafka, kafka::login_hint},
    net::token::issuer::ISSUER,
};

/// One line of librdkafka's log.
#[derive(Debug, PartialEq, Eq)]
pub enum LogLine<'a> {
    /// Of the configuration: it works, and perhaps not as meant.
    Warning(&'a str),
    /// Why a connection ended or could not be made. The library reports the end of one only here.
    Failure(Cow<'a, str>),
    /// For debugging.
    Detail,
}

impl<'a> LogLine<'a> {
    /// Also notes a failure of the OIDC issuer, which only the log has.
    pub fn of(facility: &str, line: &'a str) -> LogLine<'a> {
        ISSUER.on_log(facility, line, Instant::now());
        // `[thrd:name]: ` names the library's thread.
        let text = match line.strip_prefix("[thrd:") {
            Some(rest) => rest.split_once("]: ").map_or(line, |(_, text)| text),
            None => line,
        };
        match facility {
            // Ours, on purpose: the order of a key rests on it.
            "CONFWARN" if text.contains("enable.gapless.guarantee") => LogLine::Detail,
            "CONFWARN" => LogLine::Warning(text),
            "FAIL" => LogLine::Failure(failure(text)),
            _ => LogLine::Detail,
        }
    }
}

/// A connection that the broker ended at once tells by when it did so which setting is wrong; the
/// library doesn't say it. All else in its own words.
///
/// Its line is `PROTOCOL://HOST:PORT/ID: Disconnected: … (after 3ms in state NAME)`, the first part
/// only where it isn't `plaintext`.
pub fn failure(text: &str) -> Cow<'_, str> {
    // The library blames the broker's version for any first request that gets no answer.
    if let Some((name, rest)) = text.split_once(": ApiVersionRequest failed: Local: Timed out") {
        let after = rest
            .rsplit_once("(after ")
            .and_then(|(_, last)| last.split_once("ms"));
        let seconds = after.and_then(|(after, _)| after.parse::<u32>().ok());
        let time = seconds.map_or_else(String::new, |after| {
            format!(" for {} s", (after + 500) / 1000)
        });
        return format!("{name}: the connection is open, but there was no answer{time}").into();
    }
    let Some((name, rest)) = text.split_once(": Disconnected") else {
        return text.into();
    };
    let (protocol, name) = name.split_once("://").unwrap_or(("", name));
    let broker = name.split_once('/').map_or(name, |(broker, _)| broker);
    let last = rest.rsplit_once("(after ").map_or("", |(_, last)| last);
    let (after, state) = last.split_once("ms in state ").unwrap_or_default();
    let at_once = after.parse().is_ok_and(|after: u32| after < 2000);
    // The first request, which every Kafka answers; then the first one that needs a login.
    let (expects, set) = match (protocol, at_once) {
        ("", true) if state.starts_with("APIVERSION_QUERY") => ("TLS", r#""SASL_SSL" (or "SSL")"#),
        ("sasl_plaintext", true) if state.starts_with("APIVERSION_QUERY") => {
            ("TLS", r#""SASL_SSL""#)
        }
        ("", true) if state.starts_with("UP") => ("a login", r#""SASL_PLAINTEXT""#),
        ("ssl", true) if state.starts_with("UP") => ("a login", r#""SASL_SSL""#),
        _ => return text.into(),
    };
    let text = format!(
        r#"{broker} closed the connection at once: it probably expects {expects}; set "security.protocol" = {set} in [kafka.properties]"#
    );
    text.into()
}

/// Takes back what [`failure`] has guessed about the settings, for a process that has worked with them.
pub fn without_guess(mut text: String) -> String {
    if let Some(at) = text.find(": it probably expects ") {
        text.truncate(at);
    }
    text
}

/// The address and number of the broker that a line is about, if the cluster gave that address. Configured addresses have
/// `bootstrap` for a number.
pub fn learned_broker(text: &str) -> Option<(&str, i32)> {
    let (name, _) = text.split_once(": ")?;
    let name = name.split_once("://").map_or(name, |(_, name)| name);
    let (address, id) = name.split_once('/')?;
    Some((address, id.parse().ok()?))
}

pub fn is_refused_login(text: &str) -> bool {
    text.contains("SASL authentication error")
}

/// The issuer of OIDC gave no token that can be used, or could not be asked.
pub fn is_missing_token(text: &str) -> bool {
    text.contains("Failed to acquire SASL OAUTHBEARER token")
}

/// A refused login with its probable cause, if the configuration shows one. Reads the files of secrets.
pub fn with_login_hint(text: String, kafka: &Kafka) -> String {
    let source = kafka.token.source();
    if let Some(outage) = source.as_ref().and_then(Tokens::outage_of) {
        // The brokers' refusal of an expired token is only the consequence.
        return format!("no valid token: {outage}");
    }
    if !is_refused_login(&text) {
        return text;
    }
    let text = ISSUER.explain(text, Instant::now());
    match login_hint(kafka) {
        Some(hint) => format!("{text}; {hint}"),
        None => text,
    }
}

/// A failure at an address that is not among the `configured` ones says where that address comes from.
pub fn with_origin(text: String, configured: &str) -> String {
    let is_configured = |address: &str| {
        let mut all = configured.split([',', ' ']);
        all.any(|one| one.rsplit("://").next() == Some(address))
    };
    match learned_broker(&text) {
        Some((address, _)) if !is_configured(address) && !is_refused_login(&text) => {
            format!(
                "{text}; the cluster gives {address} as this broker's address (advertised.listeners)"
            )
        }
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_sorted_by_what_they_are_worth() {
        let line = "[thrd:app]: Configuration property `sasl.mechanism` set to `PLAIN` but `security.protocol` is not configured for SASL";
        let LogLine::Warning(text) = LogLine::of("CONFWARN", line) else {
            panic!()
        };
        assert!(text.starts_with("Configuration property `sasl"), "{text}");
        let ours = "[thrd:app]: Configuration property enable.gapless.guarantee is experimental: …";
        assert_eq!(LogLine::of("CONFWARN", ours), LogLine::Detail);
        assert_eq!(LogLine::of("BROKER", "[thrd:a]: a: b"), LogLine::Detail);
        let refused = "[thrd:a:1/bootstrap]: a:1/bootstrap: Connect to ipv4#1.2.3.4:1 failed: Connection refused (after 0ms in state CONNECT)";
        let text = "a:1/bootstrap: Connect to ipv4#1.2.3.4:1 failed: Connection refused (after 0ms in state CONNECT)";
        assert_eq!(LogLine::of("FAIL", refused), LogLine::Failure(text.into()));
    }

    #[test]
    fn an_address_that_nobody_configured_is_explained() {
        let explained = |text: &str| with_origin(text.into(), "SSL://a:1, b:1") != text;
        assert!(explained(
            "ssl://kafka:9092/1: Failed to resolve 'kafka:9092'"
        ));
        for text in [
            "ssl://a:1/1: refused",
            "b:1/2: refused",
            "c:1/bootstrap: refused",
            "1/1 brokers are down",
        ] {
            assert!(!explained(text), "{text}");
        }
    }

    #[test]
    fn silence_is_not_blamed_on_the_version() {
        let line = "a:1/1: ApiVersionRequest failed: Local: Timed out: probably due to broker version < 0.10 (see api.version.request \
                    configuration) (after 10009ms in state APIVERSION_QUERY)";
        assert_eq!(
            failure(line),
            "a:1/1: the connection is open, but there was no answer for 10 s"
        );
    }

    #[test]
    fn a_broker_that_hangs_up_at_once_names_the_setting() {
        let said = |name: &str, when: &str| {
            let line = format!("{name}: Disconnected: connection closed by peer (after {when})");
            failure(&line).into_owned()
        };
        let tls = said("a:1/bootstrap", "0ms in state APIVERSION_QUERY");
        let words = r#"a:1 closed the connection at once: it probably expects TLS; set "security.protocol" = "SASL_SSL" (or "SSL") in [kafka.properties]"#;
        assert_eq!(tls, words);
        let login = said(
            "ssl://a:1/1",
            "3ms in state UP, 1 identical error(s) suppressed",
        );
        let words = r#"a:1 closed the connection at once: it probably expects a login; set "security.protocol" = "SASL_SSL" in [kafka.properties]"#;
        assert_eq!(login, words);
        for (name, when) in [
            ("a:1/1", "60000ms in state UP"),
            ("sasl_ssl://a:1/1", "3ms in state APIVERSION_QUERY"),
            ("sasl_ssl://a:1/1", "3ms in state UP"),
        ] {
            assert!(said(name, when).contains("Disconnected"), "{name} {when}");
        }
    }
}
