//! The parameters we know, and their values gathered from string, service file and `PG*`.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::{service, string, unsupported};
use crate::{
    base::error::{Exit, Stop},
    os::{
        env::{Env, Secret, Setting},
        text_file::locate,
    },
    stop,
};

/// libpq's keyword and variable; "" where libpq has no variable. PGPASSWORD is not here: the
/// password file of the configuration comes before it.
const KEYWORDS: [(&str, &str); 24] = [
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", ""),
    ("passfile", "PGPASSFILE"),
    ("service", "PGSERVICE"),
    ("options", "PGOPTIONS"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslpassword", ""),
    ("sslcrl", "PGSSLCRL"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("require_auth", "PGREQUIREAUTH"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("keepalives", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("keepalives_count", ""),
    ("tcp_user_timeout", ""),
];

/// `options` can set anything.
const SECRET: [&str; 3] = ["password", "sslpassword", "options"];

/// Those that name a file.
const FILES: [&str; 5] = ["passfile", "sslrootcert", "sslcert", "sslkey", "sslcrl"];

/// The source of the values of the configuration's string.
const URL: &str = "postgres.url";

/// Debian's place for the system's service file.
const SYSCONFDIR: &str = "/etc/postgresql-common";

/// Each parameter's value and where it came from, for messages.
pub struct Parameters(BTreeMap<&'static str, (String, String)>);

impl Parameters {
    pub fn collect(url: Option<&Secret>, env: &Env) -> Result<Parameters, Stop> {
        let mut found = Parameters(BTreeMap::new());
        if let Some(url) = url {
            let shared = env.get("DATABASE_URL")? == Some(url.reveal());
            let from = if shared { "DATABASE_URL" } else { URL };
            let pairs =
                string::parse(url.reveal()).map_err(|why| stop!(Exit::Usage, "{from}: {why}"))?;
            for (key, value) in pairs {
                let known = known(&key, &value);
                if let Some(key) = known.map_err(|why| stop!(Exit::Usage, "{from}: {why}"))? {
                    found.0.insert(key, (value, from.to_string()));
                }
            }
        }
        let service = match found.filled("service") {
            Some(service) => Some(service.to_string()),
            None => env.filled("PGSERVICE")?.map(String::from),
        };
        if let Some(service) = service {
            for (key, value, from) in read_service(&service, env)? {
                found.0.entry(key).or_insert((value, from));
            }
        }
        for (key, variable) in KEYWORDS.iter().filter(|(_, variable)| !variable.is_empty()) {
            if let Some(value) = env.filled(variable)?
                && !found.0.contains_key(key)
            {
                check_single(key, value).map_err(|why| stop!(Exit::Usage, "{variable}: {why}"))?;
                found
                    .0
                    .insert(key, (value.to_string(), variable.to_string()));
            }
        }
        for (key, variable) in unsupported::variables() {
            if let Some(Err(why)) = unsupported::judge(key, env.get(variable)?.unwrap_or_default())
            {
                return Err(stop!(Exit::Usage, "{variable}: {why}"));
            }
        }
        Ok(found)
    }

    /// Resolves the relative paths of `postgres.url`, which is in a file in `folder`.
    pub fn locate_files(&mut self, folder: &Path) {
        for (key, (value, from)) in &mut self.0 {
            let is_system = (*key, value.as_str()) == ("sslrootcert", "system");
            if from == URL && FILES.contains(key) && !is_system {
                *value = locate(value, folder);
            }
        }
    }

    /// What is set, and where; what may be a secret without its value.
    pub fn settings(&self) -> impl Iterator<Item = Setting> {
        self.0.iter().map(|(key, (value, from))| Setting {
            key: (*key).to_string(),
            value: (!SECRET.contains(key)).then(|| value.clone()),
            from: from.clone(),
        })
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|(value, _)| value.as_str())
    }

    /// The value; empty is as good as left out.
    pub fn filled(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    /// One of several words.
    pub fn word<T: Copy>(&self, key: &str, default: &str, words: &[(&str, T)]) -> Result<T, Stop> {
        let given = self.filled(key).unwrap_or(default);
        let found = words
            .iter()
            .find(|(word, _)| word.eq_ignore_ascii_case(given.trim()))
            .map(|(_, value)| *value);
        found.ok_or_else(|| {
            let all: Vec<_> = words.iter().map(|(word, _)| *word).collect();
            self.wrong(key, format!("`{given}` is not one of {}", all.join(", ")))
        })
    }

    pub fn number(&self, key: &str) -> Result<Option<i32>, Stop> {
        let read = |text: &str| {
            let number = text.trim().parse::<i32>();
            number.map_err(|_| self.wrong(key, format!("`{text}` is not a whole number")))
        };
        self.filled(key).map(read).transpose()
    }

    pub fn wrong(&self, key: &str, why: String) -> Stop {
        let from = self.0.get(key).map_or(URL, |(_, from)| from);
        stop!(Exit::Usage, "{from}: {key}: {why}")
    }
}

/// Refuses a value that has swallowed other parameters, as in .NET's `host=db;password=secret`.
/// Messages print such values, so this one is not shown.
fn check_single(key: &str, value: &str) -> Result<(), String> {
    let is_separator = |c: char| matches!(c, ';' | '&' | ',') || c.is_whitespace();
    let is_list = value.ends_with(';') || (value.contains('=') && value.contains(is_separator));
    // .NET's own keys, such as `Server`, are no keywords.
    let is_foreign = value.contains(';') && KEYWORDS.iter().all(|(keyword, _)| *keyword != key);
    if SECRET.contains(&key) || !(is_list || is_foreign || value.contains("://")) {
        return Ok(());
    }
    Err(format!(
        "the value of `{key}` holds further parameters; {}",
        string::SEMICOLONS
    ))
}

/// The keyword; `None` for one that we don't have and whose value changes nothing.
fn known(key: &str, value: &str) -> Result<Option<&'static str>, String> {
    check_single(key, value)?;
    if let Some((keyword, _)) = KEYWORDS.iter().find(|(keyword, _)| *keyword == key) {
        return Ok(Some(keyword));
    }
    if let Some(judged) = unsupported::judge(key, value) {
        return judged.map(|()| None);
    }
    Err(match key {
        "application_name" | "client_encoding" | "replication" => {
            format!("connection parameter `{key}` is set by walpost itself; leave it out")
        }
        key => {
            let alike = |keyword: &str| strsim::jaro(key, keyword);
            let nearest = KEYWORDS
                .iter()
                .map(|(keyword, _)| *keyword)
                .max_by(|a, b| alike(a).total_cmp(&alike(b)));
            let hint = nearest
                .filter(|name| alike(name) > 0.7)
                .map(|name| format!("; did you mean `{name}`?"));
            format!(
                "unknown connection parameter `{key}`{}",
                hint.unwrap_or_default()
            )
        }
    })
}

/// The service's parameters from the first file that has it: the user's, then the system's.
fn read_service(name: &str, env: &Env) -> Result<Vec<(&'static str, String, String)>, Stop> {
    let user = match env.filled("PGSERVICEFILE")? {
        Some(file) => Some(PathBuf::from(file)),
        None => env
            .filled("HOME")?
            .map(|home| Path::new(home).join(".pg_service.conf")),
    };
    let system =
        Path::new(env.filled("PGSYSCONFDIR")?.unwrap_or(SYSCONFDIR)).join("pg_service.conf");
    for file in user.into_iter().chain([system]) {
        let from = format!("service file {}", file.display());
        let wrong = |why: String| stop!(Exit::Usage, "{from}: {why}");
        if let Some(pairs) = service::read(&file, name).map_err(wrong)? {
            let pairs = pairs.into_iter().filter_map(|(key, value)| {
                let key = known(&key, &value).map_err(wrong).transpose()?;
                Some(key.map(|key| (key, value, from.clone())))
            });
            return pairs.collect();
        }
    }
    Err(stop!(
        Exit::Usage,
        "service `{name}` is not in a service file (PGSERVICEFILE, ~/.pg_service.conf, the system's pg_service.conf)"
    ))
}
