//! The last failure of the OIDC issuer that librdkafka asks by itself. The library logs each one,
//! but reports only the first as an error, which the brokers' refusals of the expired token then replace.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// The library asks again after 10 s, so an older failure is over.
const LASTS: Duration = Duration::from_secs(25);

/// All clients of a process have one issuer.
pub static ISSUER: Issuer = Issuer(Mutex::new(None));

pub struct Issuer(Mutex<Option<(Instant, String)>>);

impl Issuer {
    /// Takes a line of librdkafka's log. The issuer's URL is left out, as it may have a password.
    pub fn on_log(&self, facility: &str, line: &str, now: Instant) {
        if facility == "OIDC"
            && let Some((_, cause)) = line.split_once("\": ")
        {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, cause.to_owned()));
        }
    }

    /// Puts the issuer's failure before a broker's refusal of the login, while that failure lasts.
    pub fn explain(&self, refusal: String, now: Instant) -> String {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((at, cause)) if now.saturating_duration_since(*at) < LASTS => {
                format!("no valid token: the OIDC issuer fails: {cause}; {refusal}")
            }
            _ => refusal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_login_names_the_issuer_while_that_fails() {
        let (issuer, now) = (Issuer(Mutex::new(None)), Instant::now());
        let line = r#"[thrd:background]: Failed to retrieve OIDC token from "https://me:secret@idp/token": invalid_client (401)"#;
        issuer.on_log("FAIL", line, now);
        assert_eq!(issuer.explain("refused".into(), now), "refused");
        issuer.on_log("OIDC", line, now);
        assert_eq!(
            issuer.explain("refused".into(), now),
            "no valid token: the OIDC issuer fails: invalid_client (401); refused"
        );
        assert_eq!(issuer.explain("refused".into(), now + LASTS), "refused");
    }
}
