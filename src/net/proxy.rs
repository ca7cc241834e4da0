//! Chooses the proxy for a server, by key `proxy` of its section and by the usual variables.

use anyhow::anyhow;
use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use crate::os::env::{Env, Secret};

/// The value of key `proxy` that leaves the choice to the variables.
const ENVIRONMENT: &str = "environment";

const FORM: &str = "write a URL such as \"http://user:password@proxy:3128\", with @, /, ? and # in the login percent-encoded";

/// Verifies a value of key `proxy`. An error leaves it out, because it may have a password.
pub fn check(setting: &Secret) -> Result<(), String> {
    match setting.reveal().trim() {
        ENVIRONMENT => Ok(()),
        // A single word is more likely a wrong keyword than a host.
        word if !word.contains(':') => Err(format!("{FORM}, or \"{ENVIRONMENT}\"")),
        url => parse(url).map(drop).map_err(String::from),
    }
}

/// Returns the proxy for `server`, or `None` for a direct connection.
pub fn choose(setting: &Secret, server: &Uri, env: &Env) -> anyhow::Result<Option<Intercept>> {
    let named = match setting.reveal().trim() {
        ENVIRONMENT => variable_for(server, env),
        url => Some(("proxy", url)),
    };
    let parsed = named.map(|(name, url)| parse(url).map_err(|why| anyhow!("{name}: {why}")));
    parsed.transpose()
}

/// Returns the name and the value of the variable with a proxy for `server`, unless `NO_PROXY` exempts it.
pub fn variable_for<'e>(server: &Uri, env: &'e Env) -> Option<(&'static str, &'e str)> {
    let first = |names: [&'static str; 2]| {
        let mut names = names.into_iter();
        names.find_map(|name| Some((name, env.filled(name).ok()??.trim())))
    };
    let exempt = first(["no_proxy", "NO_PROXY"]).map_or("", |(_, hosts)| hosts);
    // Any valid proxy serves for this test. The library applies `*` to names, but not to addresses.
    let matcher = Matcher::builder().all("proxy").no(exempt).build_lossy();
    matcher.intercept(server).filter(|_| exempt != "*")?;
    first(match server.scheme_str() {
        Some("https") => ["https_proxy", "HTTPS_PROXY"],
        _ => ["http_proxy", "HTTP_PROXY"],
    })
}

/// The library may take a part of a password for the host.
fn parse(url: &str) -> Result<Intercept, &'static str> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    if !scheme.eq_ignore_ascii_case("http") {
        return Err("only a proxy with http:// is supported; it also carries https requests");
    }
    let rest = rest.trim_end_matches('/');
    if rest.contains(['/', '?', '#']) || rest.matches('@').count() > 1 {
        return Err(FORM);
    }
    let matcher = Matcher::builder().all(format!("http://{rest}"));
    let matcher = matcher.build_strict().map_err(|_| FORM)?;
    let proxy = matcher.intercept(&Uri::from_static("http://server"));
    let is_valid = |proxy: &Intercept| {
        let address = proxy.uri().authority();
        address.is_some_and(|it| !it.host().is_empty() && (it.port().is_some() || *it == it.host()))
    };
    proxy.filter(is_valid).ok_or(FORM)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(setting: &str, server: &str, exempt: &str) -> Option<String> {
        let env = Env::from_iter([
            ("https_proxy", ""),
            ("HTTPS_PROXY", "secure:1"),
            ("http_proxy", "http://user:secret@plain:2/"),
            ("NO_PROXY", exempt),
        ]);
        let proxy = choose(&Secret::new(setting), &server.parse().unwrap(), &env);
        Some(proxy.unwrap()?.uri().authority()?.to_string())
    }

    #[test]
    fn the_variables_count_only_if_the_key_says_so() {
        for (setting, server, exempt, proxy) in [
            (ENVIRONMENT, "https://a.test", "", Some("secure:1")),
            (ENVIRONMENT, "http://a.test", "b.test", Some("plain:2")),
            (ENVIRONMENT, "http://a.test", "b, .test", None),
            (ENVIRONMENT, "http://10.1.2.3", "10.0.0.0/8", None),
            (ENVIRONMENT, "http://10.1.2.3", "*", None),
            ("http://own:3", "https://a.test", "*", Some("own:3")),
        ] {
            assert_eq!(chosen(setting, server, exempt).as_deref(), proxy);
        }
    }

    #[test]
    fn an_invalid_proxy_is_refused_without_its_password() {
        for url in [
            "env",
            "socks5://proxy:1080",
            "http://user:a@secret@proxy:1",
            "http://user:1/secret@proxy:1",
            "http://user:secret",
            "http://user:a secret@proxy:1",
            "http://:1",
        ] {
            let error = check(&Secret::new(url)).expect_err(url);
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
