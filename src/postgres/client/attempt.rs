//! One attempt to log in at one host, and what each way of failing means for the next attempt.

use std::{error::Error as _, io};

use anyhow::anyhow;
use tokio_postgres::error::SqlState;

use super::{
    authentication::Forbidden,
    conninfo::{ConnInfo, Host, Password, SessionAttrs, SslMode},
    error::{During, Refused, Who, classify, message},
    server_error::ServerError,
    socket::Reading,
};
use crate::{
    base::error::{Exit, Failure},
    stop,
};

/// One try to log in: where, as whom, and what the server must be.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub info: ConnInfo,
    pub host: Host,
    pub password: Option<Password>,
    /// What this host must be; `prefer-standby` asks for a standby first, then takes any.
    pub wanted: SessionAttrs,
    pub reading: Reading,
}

impl Attempt {
    /// Whether [`Attempt::accepts`] has to be asked at all.
    pub fn asks_for_role(&self) -> bool {
        self.wanted != SessionAttrs::Any
    }

    /// Whether the server may be used, by two parameters it reports at login. For the login to
    /// ask; another host may be what is wanted.
    pub fn accepts(
        &self,
        in_hot_standby: Option<&str>,
        read_only: Option<&str>,
    ) -> Result<(), Refused> {
        let on = |value: Option<&str>| value == Some("on");
        if self.wanted.accept(on(in_hot_standby), on(read_only)) {
            return Ok(());
        }
        let error = anyhow!(
            "{}: does not match target_session_attrs={}",
            self.host,
            self.wanted
        );
        Err(Refused {
            failure: Failure::Transient(error),
            other_way: false,
        })
    }

    pub fn who(&self) -> Who<'_> {
        Who {
            host: Some(self.host.to_string()),
            info: &self.info,
        }
    }

    /// The server answered the login with an error.
    pub fn refused(&self, code: &SqlState, message: &str, during: During) -> Refused {
        let login = *code == SqlState::INVALID_PASSWORD
            || *code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
        let message = match (&self.password, login) {
            (Some(password), true) => {
                format!("{message} ({})", password.describe())
            }
            (None, true) => format!("{message} (no password was found{})", self.passfile_error()),
            _ => message.to_string(),
        };
        Refused {
            failure: classify(code, &message, during, &self.who()),
            // What pg_hba.conf says may differ for connections with and without TLS.
            other_way: *code == SqlState::INVALID_AUTHORIZATION_SPECIFICATION,
        }
    }

    /// Returns the words that follow "no password was found" if the password file has a fault.
    fn passfile_error(&self) -> String {
        let error = self.info.passfile_error(&self.host);
        error.map_or_else(String::new, |error| format!(": {error:#}"))
    }

    /// The two sides cannot agree on a login, or the server's proof is wrong: like a refusal.
    pub fn disagreed(&self, why: &str) -> Refused {
        let password = if self.password.is_none() {
            format!(
                "; no password was found in postgres.url, postgres.password_file, PGPASSWORD or a password file{}",
                self.passfile_error()
            )
        } else {
            String::new()
        };
        let who = self.who();
        let failure = match self.info.is_first() {
            true => Failure::Fatal(stop!(Exit::Error, "{who}: {why}{password}")),
            false => Failure::Transient(anyhow!("{who}: {why}{password}")),
        };
        Refused {
            failure,
            // Without TLS the server may have asked for more than it may have.
            other_way: self.info.tls.mode == SslMode::Allow,
        }
    }

    /// The connection broke during login.
    pub fn broken(&self, error: impl Into<anyhow::Error>) -> Refused {
        let failure = Failure::Transient(error.into().context(self.who().to_string()));
        Refused {
            failure,
            other_way: false,
        }
    }

    /// The same for the replication connection, whose errors carry a [`ServerError`].
    pub(in crate::postgres) fn replication_refused(&self, failure: Failure) -> Refused {
        match failure {
            Failure::Transient(error) => match error.downcast::<ServerError>() {
                Ok(server) => self.refused(&server.code, &server.message, During::ReplicationLogin),
                Err(error) => match Forbidden::find(error.as_ref()) {
                    Some(why) => self.disagreed(&why.to_string()),
                    None => self.broken(error),
                },
            },
            stop => Refused {
                failure: stop,
                other_way: false,
            },
        }
    }

    /// The same for tokio_postgres.
    pub(in crate::postgres) fn sql_refused(&self, error: tokio_postgres::Error) -> Refused {
        if let Some(db) = error.as_db_error() {
            return self.refused(db.code(), &message(db), During::Login);
        }
        if let Some(why) = Forbidden::find(&error) {
            return self.disagreed(&why.to_string());
        }
        match error.source() {
            Some(cause) if !cause.is::<io::Error>() => {
                self.disagreed(&format!("cannot log in: {cause}"))
            }
            _ => self.broken(error),
        }
    }
}
