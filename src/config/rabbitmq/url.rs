//! `rabbitmq.url`: an AMQP URI that may name several hosts. No error quotes any part of it, since a
//! character that is not escaped moves the password into another part.
//! <https://www.rabbitmq.com/docs/uri-spec>

use percent_encoding::percent_decode_str;

use crate::os::env::Secret;

const FORM: &str = "write amqp://user:password@host:port/vhost, with amqps:// for TLS and commas \
    between several hosts; percent-encode characters such as @ / ? # % in user, password and vhost";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Without the brackets of an IPv6 address.
    pub name: String,
    pub port: u16,
}

impl std::fmt::Display for Host {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]:{}", self.name, self.port)
        } else {
            write!(f, "{}:{}", self.name, self.port)
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AmqpUrl {
    pub is_tls: bool,
    pub user: Option<String>,
    pub password: Option<Secret>,
    /// At least one.
    pub hosts: Vec<Host>,
    /// The hosts with commas, for messages.
    pub address: String,
    pub vhost: String,
}

impl AmqpUrl {
    /// The empty text means the broker on this machine.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = match text.trim() {
            "" => "amqp://localhost",
            text => text,
        };
        let (is_tls, rest) = match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("amqp") => (false, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("amqps") => (true, rest),
            _ => return Err(format!("is not an AMQP URL: {FORM}")),
        };
        if rest.split(',').skip(1).any(|part| part.contains("://")) {
            return Err(
                "has several URLs: write one, with commas between its hosts, such as \
                amqp://user:password@one,two/vhost"
                    .into(),
            );
        }
        let before_at = rest.rsplit_once('@').map_or("", |(before, _)| before);
        if before_at.contains(['/', '?', '#']) {
            return Err(
                "has a / ? or # before an @: percent-encode them in user, password and vhost, \
                as %2F for /, %3F for ?, %23 for # and %40 for @"
                    .into(),
            );
        }
        if rest.contains(['?', '#']) {
            return Err(format!(
                "takes no parameters, since `heartbeat`, `ca_file`, `cert_file` and `key_file` are \
                 settings of [rabbitmq]: {FORM}"
            ));
        }
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        // Many end a URL with a slash, or write the default vhost as it is.
        let path = path.strip_suffix('/').unwrap_or(path);
        if path.contains('/') {
            return Err(format!("has a / in its vhost: {FORM}"));
        }
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let default_port = if is_tls { 5671 } else { 5672 };
        let hosts = hosts.split(',').map(|text| host(text.trim(), default_port));
        let hosts: Option<Vec<_>> = hosts.collect();
        let hosts = hosts.ok_or_else(|| format!("has an invalid host or port: {FORM}"))?;
        let vhost = decode(path)?.unwrap_or_else(|| "/".into());
        if vhost.len() > usize::from(u8::MAX) {
            return Err("has a vhost that is longer than AMQP's 255 bytes".into());
        }
        let address: Vec<_> = hosts.iter().map(Host::to_string).collect();
        Ok(AmqpUrl {
            is_tls,
            user: decode(user)?,
            password: decode(password)?.map(Secret::new),
            address: address.join(","),
            hosts,
            vhost,
        })
    }
}

/// Returns `None` for the empty text.
fn decode(text: &str) -> Result<Option<String>, String> {
    let decoded = percent_decode_str(text).decode_utf8();
    let decoded = decoded.map_err(|_| format!("has an escape that is not UTF-8: {FORM}"))?;
    Ok((!decoded.is_empty()).then(|| decoded.into_owned()))
}

fn host(text: &str, default_port: u16) -> Option<Host> {
    let (name, port) = match text.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = match port {
        "" => default_port,
        port => port.strip_prefix(':')?.parse().ok().filter(|n| *n > 0)?,
    };
    let is_legal = |c: char| c.is_ascii_alphanumeric() || ".-_:".contains(c);
    (!name.is_empty() && name.chars().all(is_legal)).then(|| Host {
        name: name.to_owned(),
        port,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_login_hosts_and_vhost() {
        let url = AmqpUrl::parse("amqps://a%40b:p%2F:w@one, two:1,[::1]/s%2Fhop").unwrap();
        assert_eq!(url.address, "one:5671,two:1,[::1]:5671");
        assert_eq!((url.user.as_deref(), &*url.vhost), (Some("a@b"), "s/hop"));
        assert_eq!(url.password, Some(Secret::new("p/:w")));
        for text in [
            "",
            "amqp://localhost/",
            "amqp://localhost//",
            "amqp://localhost/%2f",
        ] {
            let url = AmqpUrl::parse(text).unwrap();
            assert_eq!((&*url.address, &*url.vhost), ("localhost:5672", "/"));
        }
    }

    #[test]
    fn a_common_mistake_is_accepted_or_named() {
        assert_eq!(AmqpUrl::parse("amqp://host/shop/").unwrap().vhost, "shop");
        for (text, words) in [
            ("amqp://u:a?b@host", "%3F"),
            ("amqp://u:a/b@host/shop", "%2F"),
            ("amqp://u:p@a/shop, amqp://u:p@b/shop", "several URLs"),
            ("amqp://u:p@host?heartbeat=5", "no parameters"),
        ] {
            assert!(AmqpUrl::parse(text).unwrap_err().contains(words), "{text}");
        }
    }

    #[test]
    fn an_error_shows_no_part_of_the_url() {
        for text in [
            "u:secret@host",
            "amqp://u:1/secret@host",
            "amqp://u:secret?x@host",
            "amqp://u:secret",
            "amqp://u:secret@",
            "amqp://u:secret@a,amqp://u:secret@b",
            "amqp://u:secret%ff@host",
        ] {
            assert!(!AmqpUrl::parse(text).unwrap_err().contains("secret"));
        }
    }
}
