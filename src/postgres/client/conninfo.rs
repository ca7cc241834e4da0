//! Where and as whom to connect: what libpq's strings, files and variables say, in one struct.
//!
//! Precedence is libpq's: the string, then the service file, then `PG*`, then defaults.
//! `tokio_postgres::Config` reads no file and no variable and knows four of the six `sslmode`s,
//! so it only gets the result.

mod drivers;
mod host;
mod keywords;
mod password;
mod service;
mod settings;
mod string;
mod unsupported;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio_postgres::config::ChannelBinding;

pub use host::{Address, Host, socket};
use keywords::Parameters;
pub use password::Password;
use password::Passwords;
pub use settings::{Root, SessionAttrs, SslMode, Tcp, Tls};

use super::settings::PINNED;
use super::{authentication::RequireAuth, tls};
use crate::{
    base::{
        error::{Exit, Stop},
        growing_timeout::GrowingTimeout,
    },
    config::Postgres,
    net::token::PasswordSource,
    os::env::{Env, Secret, Setting},
    stop,
};

#[derive(Clone, Debug)]
pub struct ConnInfo {
    /// Tried in this order; at least one.
    pub hosts: Vec<Host>,
    pub user: String,
    pub database: String,
    /// Command-line options for the session, as the user gave them. They cannot undo what we pin.
    pub options: Option<String>,
    pub channel_binding: ChannelBinding,
    pub require_auth: RequireAuth,
    pub target_session_attrs: SessionAttrs,
    /// Per address, from the name's look-up to the end of the login; `None` waits for ever.
    pub connect_timeout: Option<Duration>,
    /// Takes its place for the login, if it is the default and no other host waits for its turn. Shared by all clones.
    pub(super) login_timeout: Option<Arc<GrowingTimeout>>,
    pub tcp: Tcp,
    pub tls: Tls,
    passwords: Passwords,
    /// Its sessions have the time zone of the applications' ones, and not UTC.
    keeps_time_zone: bool,
    /// They call functions of users, who may rely on the role's own settings.
    calls_functions: bool,
    /// The number of the host, from 1 on, where the last login worked; 0: none did. Shared by all clones.
    logged_in: Arc<AtomicUsize>,
    /// The number of the host that comes before all others, counted in the same way. Shared by all clones.
    preferred: Arc<AtomicUsize>,
}

impl ConnInfo {
    /// Resolves `[postgres]` of the configuration and the environment.
    pub fn resolve(postgres: &Postgres, env: &Env) -> Result<ConnInfo, Stop> {
        let file = postgres.password_file.clone();
        let (url, folder) = (postgres.url.as_ref(), &postgres.url_folder);
        let source = postgres.password_source();
        ConnInfo::with_folder(url, folder, file, source, postgres.receive_timeout, env)
    }

    /// The string that tells where to connect has a password in it.
    pub fn has_password_in_string(&self) -> bool {
        self.passwords.string.is_some()
    }

    /// Everything that `[postgres]`, with its `url` or none, and the environment say. Files of certificates, keys and
    /// passwords are looked at too, so that a wrong path ends the command at its start; later
    /// they are read again at each connection, and trouble with them is transient.
    pub fn new(
        url: Option<&Secret>,
        password_file: Option<PathBuf>,
        receive_timeout: Duration,
        env: &Env,
    ) -> Result<ConnInfo, Stop> {
        ConnInfo::with_folder(
            url,
            Path::new(""),
            password_file,
            None,
            receive_timeout,
            env,
        )
    }

    /// As `new`, for a `url` from a configuration file in `folder`: its relative paths may be there.
    pub fn with_folder(
        url: Option<&Secret>,
        folder: &Path,
        password_file: Option<PathBuf>,
        password_source: Option<PasswordSource>,
        receive_timeout: Duration,
        env: &Env,
    ) -> Result<ConnInfo, Stop> {
        let mut given = Parameters::collect(url, env)?;
        given.locate_files(folder);
        let home = env
            .filled("HOME")?
            .map(|home| Path::new(home).join(".postgresql"));
        let user = match given.filled("user") {
            Some(user) => user.to_string(),
            None => whoami::username().map_err(|error| {
                stop!(
                    Exit::Usage,
                    "no user in postgres.url or PGUSER, and the user of this process is unknown: {error}"
                )
            })?,
        };
        let passfile = given.filled("passfile").map(PathBuf::from);
        let passfile = match (passfile, env.filled("HOME")?) {
            (None, Some(home)) => Some(Path::new(home).join(".pgpass")),
            (named, _) => named,
        };
        let hosts = host::hosts(&given)?;
        let may_grow = hosts.len() == 1 && given.filled("connect_timeout").is_none();
        let info = ConnInfo {
            hosts,
            database: given.filled("dbname").unwrap_or(&user).to_string(),
            user,
            options: given.filled("options").map(String::from),
            channel_binding: settings::channel_binding(&given)?,
            require_auth: settings::require_auth(&given)?,
            target_session_attrs: SessionAttrs::read(&given)?,
            connect_timeout: settings::connect_timeout(&given)?,
            login_timeout: may_grow.then(|| Arc::new(settings::login_timeout())),
            tcp: Tcp::read(&given, receive_timeout)?,
            tls: Tls::read(&given, home.as_deref())?,
            passwords: Passwords {
                string: given.filled("password").map(Secret::new),
                file: password_file,
                source: password_source,
                variable: env.filled("PGPASSWORD")?.map(Secret::new),
                passfile,
            },
            keeps_time_zone: false,
            calls_functions: false,
            logged_in: Arc::default(),
            preferred: Arc::default(),
        };
        info.look_at_files()?;
        Ok(info)
    }

    /// Each parameter that is set, and where; the password only by where it is from.
    pub fn settings(&self, url: Option<&Secret>, env: &Env) -> Result<Vec<Setting>, Stop> {
        let mut settings: Vec<_> = Parameters::collect(url, env)?.settings().collect();
        let stored = |host| Some(self.password(host).ok()??.source);
        let fetched = self.password_source_name();
        if let Some(from) = fetched.or_else(|| self.hosts.iter().find_map(stored))
            && !settings.iter().any(|setting| setting.key == "password")
        {
            settings.push(Setting {
                key: "password".into(),
                value: None,
                from,
            });
        }
        Ok(settings)
    }

    fn look_at_files(&self) -> Result<(), Stop> {
        let usage = |error: anyhow::Error| stop!(Exit::Usage, "{error:#}");
        self.passwords.warn();
        for host in &self.hosts {
            self.password(host).map_err(usage)?;
            if let Some(PasswordSource::AwsIam(_)) = self.passwords.source_in_use()
                && host.name().is_empty()
            {
                return Err(stop!(
                    Exit::Usage,
                    "postgres.aws_iam needs the name of each host, not a socket or hostaddr alone"
                ));
            }
            let Address::Tcp { name, .. } = &host.address else {
                continue;
            };
            if self.tls.mode == SslMode::VerifyFull && name.is_empty() {
                return Err(stop!(
                    Exit::Usage,
                    "sslmode=verify-full needs the name of each host, not hostaddr alone"
                ));
            }
            if self.tls.mode > SslMode::Disable {
                tls::check_files(&self.tls).map_err(usage)?;
            }
        }
        Ok(())
    }

    /// The key that passwords are fetched by, if they are.
    pub fn password_source_name(&self) -> Option<String> {
        self.passwords.source_in_use().map(PasswordSource::name)
    }

    /// The password for one connection to this host; `None` when there is none anywhere.
    pub async fn fetch_password(&self, host: &Host) -> anyhow::Result<Option<Password>> {
        let Some(source) = self.passwords.source_in_use() else {
            return self.password(host);
        };
        Ok(Some(Password {
            text: source.fetch(host.name(), host.port, &self.user).await?,
            source: source.name(),
        }))
    }

    /// Returns why the password file gave no password for this host, if it has a fault.
    pub fn passfile_error(&self, host: &Host) -> Option<anyhow::Error> {
        self.passwords
            .passfile_error(host, &self.database, &self.user)
    }

    /// The stored password for this host, read again each time. Runs no command.
    fn password(&self, host: &Host) -> anyhow::Result<Option<Password>> {
        self.passwords.find(host, &self.database, &self.user)
    }

    /// The start-up parameters of a replication connection besides the user. What we pin is there
    /// twice, because some proxies forward only `options` (Neon's), and others all but `options`.
    pub fn startup_parameters(&self) -> Vec<(String, String)> {
        let options = self.options_with(PINNED.iter());
        let own = [("database", self.database.as_str()), ("options", &options)];
        let all = own.into_iter().chain(PINNED);
        all.map(|(name, value)| (name.to_string(), value.to_string()))
            .collect()
    }

    /// For sessions that tell which time zone the database gives to others.
    pub fn keeping_time_zone(&self) -> ConnInfo {
        ConnInfo {
            keeps_time_zone: true,
            ..self.clone()
        }
    }

    /// For an attempt that only needs the server's first answer: it runs no command and signs no token.
    pub fn without_password_source(&self) -> ConnInfo {
        let mut info = self.clone();
        if info.passwords.source_in_use().is_some() {
            info.passwords = Passwords::default();
        }
        info
    }

    pub fn calling_functions(&self) -> ConnInfo {
        ConnInfo {
            calls_functions: true,
            ..self.clone()
        }
    }

    pub(in crate::postgres) fn calls_functions(&self) -> bool {
        self.calls_functions
    }

    /// The same as command-line options, for tokio_postgres, whose start-up packet takes nothing
    /// else.
    pub(in crate::postgres) fn startup_options(&self) -> String {
        let is_left_out = |name| match name {
            "client_encoding" => false,
            "TimeZone" if self.keeps_time_zone => true,
            _ => self.calls_functions,
        };
        self.options_with(PINNED.iter().filter(|(name, _)| !is_left_out(*name)))
    }

    /// Appends settings to the user's `options`; of two with one name the later one wins.
    fn options_with<'p>(&self, pinned: impl Iterator<Item = &'p (&'p str, &'p str)>) -> String {
        let pinned = pinned.map(|(name, value)| format!("-c {name}={value}"));
        let all: Vec<_> = self.options.iter().cloned().chain(pinned).collect();
        all.join(" ")
    }

    /// Whether this process has not logged in anywhere yet: a refused login is then a typing error.
    pub fn is_first(&self) -> bool {
        self.logged_in.load(Relaxed) == 0
    }

    /// `host`: its place among `hosts`.
    pub(in crate::postgres) fn has_logged_in(&self, host: usize) {
        self.logged_in.store(host + 1, Relaxed);
    }

    /// Returns the place of the host where the last login worked.
    pub fn last_login(&self) -> Option<usize> {
        self.logged_in.load(Relaxed).checked_sub(1)
    }

    /// Lets each new connection try the host with this place first.
    pub fn prefer(&self, host: Option<usize>) {
        self.preferred.store(host.map_or(0, |it| it + 1), Relaxed);
    }

    /// Returns whether a connection to this host should be replaced, because another one is preferred.
    pub fn prefers_other_than(&self, host: Option<usize>) -> bool {
        let preferred = self.preferred.load(Relaxed).checked_sub(1);
        preferred.is_some() && preferred != host
    }

    /// For work whose connections must all reach one server. It does not follow this process to another host.
    pub fn detached(&self) -> ConnInfo {
        ConnInfo {
            logged_in: Arc::new(self.logged_in.load(Relaxed).into()),
            preferred: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns each host with its place, in the order in which to try them. If only a primary will do, that of the last login comes
    /// first. Otherwise each new connection after a failover would wait for the dead server.
    pub(in crate::postgres) fn hosts_to_try(&self) -> Vec<(usize, &Host)> {
        let mut hosts = Vec::from_iter(self.hosts.iter().enumerate());
        if matches!(
            self.target_session_attrs,
            SessionAttrs::Primary | SessionAttrs::ReadWrite
        ) {
            hosts.sort_by_key(|(number, _)| self.is_elsewhere(*number));
        }
        hosts.sort_by_key(|(number, _)| self.prefers_other_than(Some(*number)));
        hosts
    }

    /// Returns the way to one of the hosts, whether it is a primary or not. A login there does not count as the last one.
    pub fn only(&self, host: &Host) -> ConnInfo {
        ConnInfo {
            hosts: vec![host.clone()],
            target_session_attrs: SessionAttrs::Any,
            logged_in: Arc::default(),
            preferred: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the hosts as a take-over records them. Their order in the URL says nothing of the cluster.
    pub fn sorted_hosts(&self) -> Vec<String> {
        let mut hosts = Vec::from_iter(self.hosts.iter().map(ToString::to_string));
        hosts.sort();
        hosts
    }

    /// The last login was at another host.
    pub(in crate::postgres) fn is_elsewhere(&self, host: usize) -> bool {
        !self.is_first() && self.logged_in.load(Relaxed) != host + 1
    }
}

#[cfg(test)]
mod tests;
