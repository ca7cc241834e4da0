//! What a server may ask for before it has logged us in: `require_auth`, `channel_binding=require`,
//! and no password in clear text over an open line. Checked on the bytes that arrive, below whatever
//! logs in, so that one rule holds for SQL and for replication connections.

use std::{fmt, io};

use postgres_protocol::authentication::sasl::{SCRAM_SHA_256, SCRAM_SHA_256_PLUS};

/// libpq's bound for any message before the login is through.
const LONGEST: usize = 30_000;

/// A way to log in, by libpq's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// No exchange at all: the server trusts the client, or knows its certificate.
    None,
    /// In clear text.
    Password,
    /// Accepted without TLS, as in libpq, because many servers still use it.
    Md5,
    Gss,
    Sspi,
    Scram,
}

pub const METHODS: [(&str, Method); 6] = [
    ("none", Method::None),
    ("password", Method::Password),
    ("md5", Method::Md5),
    ("gss", Method::Gss),
    ("sspi", Method::Sspi),
    ("scram-sha-256", Method::Scram),
];

/// `require_auth`: the allowed methods, or with `!` before each the forbidden ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequireAuth {
    named: Vec<Method>,
    forbidden: bool,
}

impl RequireAuth {
    /// An empty list allows every method.
    pub fn parse(list: &str) -> Result<RequireAuth, String> {
        let mut named = Vec::new();
        let forbidden = list.trim_start().starts_with('!');
        for word in list.split(',').map(str::trim).filter(|w| !w.is_empty()) {
            let name = word.strip_prefix('!');
            if name.is_some() != forbidden {
                return Err(format!("`{list}` mixes allowed and forbidden methods"));
            }
            let name = name.unwrap_or(word);
            let Some((_, method)) = METHODS.iter().find(|(known, _)| *known == name) else {
                let all: Vec<_> = METHODS.iter().map(|(name, _)| *name).collect();
                return Err(format!("`{name}` is not one of {}", all.join(", ")));
            };
            named.push(*method);
        }
        Ok(RequireAuth {
            forbidden: forbidden || named.is_empty(),
            named,
        })
    }

    fn allows(&self, method: Method) -> bool {
        self.named.contains(&method) != self.forbidden
    }

    /// Allowed by its name, not because nothing was said.
    fn names(&self, method: Method) -> bool {
        !self.forbidden && self.named.contains(&method)
    }
}

/// The server asked for what it may not have. Nothing was answered.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Forbidden(String);

impl Forbidden {
    /// The one in a chain of causes, where an I/O error carries it.
    pub fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Forbidden> {
        let mut next = Some(error);
        while let Some(error) = next {
            let inner = error
                .downcast_ref::<io::Error>()
                .and_then(io::Error::get_ref);
            if let Some(found) = inner.and_then(|inner| inner.downcast_ref()) {
                return Some(found);
            }
            next = error.source();
        }
        None
    }
}

/// What the connection demands of the server.
#[derive(Clone, Debug)]
pub struct Demands {
    pub require_auth: RequireAuth,
    /// The login must be bound to the TLS channel.
    pub binding: bool,
    /// The channel can be bound: it is TLS, and the certificate has a digest.
    pub can_bind: bool,
    /// Others could read along: TCP without TLS.
    pub is_open: bool,
}

/// Follows a login by what the server sends.
pub struct Login {
    demands: Demands,
    /// The start of a message that isn't complete.
    partial: Vec<u8>,
    stage: Stage,
}

/// How far the server has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It asked for nothing.
    Start,
    /// It asked for a password, and judges it alone.
    Asked,
    /// SCRAM is under way: the server owes its own proof.
    Exchange,
    /// It sent its proof, which the client checks before it reads on.
    Proven,
}

impl Login {
    pub fn new(demands: Demands) -> Login {
        Login {
            demands,
            partial: Vec::new(),
            stage: Stage::Start,
        }
    }

    /// Takes in what arrived, before anybody acts on it. `true`: logged in, nothing more to check.
    pub fn see(&mut self, bytes: &[u8]) -> Result<bool, Forbidden> {
        self.partial.extend_from_slice(bytes);
        let mut at = 0;
        let mut done = false;
        while let Some(&[tag, a, b, c, d]) = self.partial[at..].first_chunk() {
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            if !(4..=LONGEST).contains(&length) {
                return Err(Forbidden(format!(
                    "the server sent a message of {length} bytes before the login was complete: is it PostgreSQL?"
                )));
            }
            let Some(body) = self.partial.get(at + 5..at + 1 + length) else {
                break;
            };
            at += 1 + length;
            if tag == b'R' {
                let (stage, body) = (self.stage, body.to_vec());
                self.stage = self.demands.judge(stage, &body)?;
                done = is_ok(&body);
            }
            if done {
                break;
            }
        }
        self.partial.drain(..at);
        Ok(done)
    }
}

fn is_ok(body: &[u8]) -> bool {
    body.first_chunk() == Some(&[0, 0, 0, 0])
}

impl Demands {
    /// One Authentication message: what comes after it, or why it must not be answered.
    fn judge(&self, stage: Stage, body: &[u8]) -> Result<Stage, Forbidden> {
        let Some((code, rest)) = body.split_first_chunk() else {
            return Err(Forbidden(
                "the server's request for authentication is incomplete".into(),
            ));
        };
        let method = match u32::from_be_bytes(*code) {
            0 => return self.admitted(stage),
            3 => Method::Password,
            5 => Method::Md5,
            7 | 8 => Method::Gss,
            9 => Method::Sspi,
            10 => Method::Scram,
            11 if stage == Stage::Exchange => return Ok(stage),
            12 if stage == Stage::Exchange => return Ok(Stage::Proven),
            kind => {
                return Err(Forbidden(format!(
                    "the server asks for authentication method {kind}; use scram-sha-256 in pg_hba.conf"
                )));
            }
        };
        if stage != Stage::Start && method != Method::Gss {
            return Err(Forbidden(
                "the server asks for a second authentication method".into(),
            ));
        }
        if !self.require_auth.allows(method) {
            return Err(Forbidden(format!(
                "the server asks for method {method}, which require_auth forbids; use another one in pg_hba.conf"
            )));
        }
        if method == Method::Password && self.is_open && !self.require_auth.names(method) {
            return Err(Forbidden(
                "the server asks for the password in clear text and the connection is not encrypted; \
                 use TLS (sslmode=require), scram-sha-256 in pg_hba.conf, or allow it by require_auth=password"
                    .into(),
            ));
        }
        if method != Method::Scram {
            return if self.binding {
                Err(unbound(&format!("the server asks for method {method}")))
            } else {
                Ok(Stage::Asked)
            };
        }
        let offers = |name: &str| rest.split(|byte| *byte == 0).any(|m| m == name.as_bytes());
        let plus = offers(SCRAM_SHA_256_PLUS);
        if self.binding && !self.can_bind {
            return Err(unbound(if self.is_open {
                "the connection has no TLS"
            } else {
                "channel binding does not support the server's certificate"
            }));
        }
        if self.binding && !plus {
            return Err(unbound(&format!(
                "the server offers no {SCRAM_SHA_256_PLUS}"
            )));
        }
        if !plus && !offers(SCRAM_SHA_256) {
            return Err(Forbidden("the server offers no SCRAM-SHA-256".into()));
        }
        Ok(Stage::Exchange)
    }

    /// The server says that we are logged in.
    fn admitted(&self, stage: Stage) -> Result<Stage, Forbidden> {
        match stage {
            Stage::Exchange => Err(Forbidden(
                "the server accepted the login without proof that it has the password".into(),
            )),
            Stage::Start if self.binding => Err(unbound(
                "the server accepted the login without authentication",
            )),
            Stage::Start if !self.require_auth.allows(Method::None) => Err(Forbidden(
                "the server accepted the login without authentication, which require_auth forbids"
                    .into(),
            )),
            stage => Ok(stage),
        }
    }
}

fn unbound(why: &str) -> Forbidden {
    Forbidden(format!("channel_binding=require, but {why}"))
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, _) = METHODS.iter().find(|(_, m)| m == self).expect("all named");
        f.write_str(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(code: u32, rest: &[u8]) -> Vec<u8> {
        let length = 8 + u32::try_from(rest.len()).expect("short");
        [&b"R"[..], &length.to_be_bytes(), &code.to_be_bytes(), rest].concat()
    }

    fn demands(require_auth: &str, binding: bool) -> Demands {
        Demands {
            require_auth: RequireAuth::parse(require_auth).expect(require_auth),
            binding,
            can_bind: true,
            is_open: false,
        }
    }

    /// The server's messages, cut at every place: the outcome is the same each time.
    fn outcome(demands: &Demands, messages: &[Vec<u8>]) -> Result<bool, String> {
        let all = messages.concat();
        let one = |cut: usize| {
            let mut login = Login::new(demands.clone());
            let (first, second) = all.split_at(cut);
            let see = |login: &mut Login, bytes| login.see(bytes).map_err(|e| e.to_string());
            Ok(see(&mut login, first)? || see(&mut login, second)?)
        };
        let whole = one(all.len());
        for cut in 0..all.len() {
            assert_eq!(one(cut), whole, "cut at {cut}");
        }
        whole
    }

    #[test]
    fn a_server_that_cannot_bind_the_channel_gets_no_answer_where_that_is_required() {
        let plus = message(10, b"SCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0");
        let good = [
            plus.clone(),
            message(11, b"r=1"),
            message(12, b"v=1"),
            message(0, b""),
        ];
        assert_eq!(outcome(&demands("", true), &good), Ok(true));
        for (messages, why) in [
            (vec![message(3, b"")], "method password"),
            (vec![message(5, b"salt")], "method md5"),
            (
                vec![message(10, b"SCRAM-SHA-256\0\0")],
                "offers no SCRAM-SHA-256-PLUS",
            ),
            (vec![plus.clone(), message(0, b"")], "without proof"),
            (
                vec![plus.clone(), message(11, b"r=1"), message(0, b"")],
                "without proof",
            ),
            (
                vec![plus, message(3, b"")],
                "a second authentication method",
            ),
            (vec![message(0, b"")], "without authentication"),
        ] {
            let error = outcome(&demands("", true), &messages).expect_err(why);
            assert!(error.contains(why), "{error}");
        }
        let plain = Demands {
            can_bind: false,
            is_open: true,
            ..demands("", true)
        };
        assert!(
            outcome(&plain, &good)
                .expect_err("no TLS")
                .contains("no TLS")
        );
    }

    #[test]
    fn require_auth_allows_what_it_names() {
        let scram = [
            message(10, b"SCRAM-SHA-256\0\0"),
            message(11, b""),
            message(12, b""),
            message(0, b""),
        ];
        let clear = [message(3, b""), message(0, b"")];
        let md5 = [message(5, b"salt"), message(0, b"")];
        let trust = [message(0, b"")];
        let all: [(&str, &[Vec<u8>]); 4] = [
            ("scram-sha-256", &scram),
            ("password", &clear),
            ("md5", &md5),
            ("none", &trust),
        ];
        for (name, messages) in all {
            assert_eq!(outcome(&demands("", false), messages), Ok(true), "{name}");
            for (named, _) in all {
                let only = outcome(&demands(named, false), messages);
                assert_eq!(
                    only.is_ok(),
                    named == name,
                    "{named} alone, asked for {name}: {only:?}"
                );
                let but = outcome(&demands(&format!("!{named}"), false), messages);
                assert_eq!(
                    but.is_ok(),
                    named != name,
                    "all but {named}, asked for {name}: {but:?}"
                );
            }
        }
        assert!(outcome(&demands("md5, scram-sha-256", false), &md5).is_ok());
        for list in ["md5,!password", "!md5,password", "secret"] {
            assert!(RequireAuth::parse(list).is_err(), "{list}");
        }
    }

    #[test]
    fn a_password_in_clear_text_needs_tls_or_a_word() {
        let asked = [message(3, b""), message(0, b"")];
        let open = |require_auth: &str| Demands {
            is_open: true,
            ..demands(require_auth, false)
        };
        for require_auth in ["", "!md5"] {
            let error = outcome(&open(require_auth), &asked).expect_err("an open line");
            assert!(error.contains("require_auth=password"), "{error}");
        }
        assert_eq!(outcome(&open("password"), &asked), Ok(true));
    }

    #[test]
    fn a_message_before_the_login_has_a_bound() {
        for length in [0, 3, 30_001, 0x7fff_fff0_u32] {
            let head = [&b"R"[..], &length.to_be_bytes()].concat();
            let mut login = Login::new(demands("", false));
            assert!(login.see(&head).is_err(), "{length}");
        }
    }
}
