//! `[postgres]`: the connection, the slot and the publication.

use percent_encoding::utf8_percent_encode;

use super::{
    document::Section,
    keys::{Keys, is_variable},
};
use crate::base::uri::RESERVED;

const URL: &str = "postgres.url";

/// Parameters of the JDBC driver in lower case, walpost's names for them, and their values; none: any.
const PARAMETERS: [(&str, &str, &[&str]); 10] = [
    (
        "sslmode",
        "sslmode",
        &[
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ],
    ),
    ("sslrootcert", "sslrootcert", &[]),
    ("sslcert", "sslcert", &[]),
    ("sslkey", "sslkey", &[]),
    (
        "sslfactory",
        "sslfactory",
        &[
            "org.postgresql.ssl.defaultjavasslfactory",
            "org.postgresql.ssl.nonvalidatingfactory",
            "org.postgresql.ssl.libpqfactory",
        ],
    ),
    ("ssl", "ssl", &["true", "false"]),
    (
        "channelbinding",
        "channel_binding",
        &["disable", "prefer", "require"],
    ),
    ("connecttimeout", "connect_timeout", &[]),
    (
        "targetservertype",
        "targetServerType",
        &["any", "primary", "master", "preferprimary"],
    ),
    ("tcpkeepalive", "keepalives", &["true", "false"]),
];

/// Returns the section, and the name of the connector's slot if it is known.
pub fn translate(keys: &mut Keys) -> (Section, Option<String>) {
    let mut section = Section::new("[postgres]");
    if let Some((url, sources)) = url(keys) {
        section.string("url", &url, &sources.join(", "));
    }
    let password = "database.password";
    keys.not_needed(password, "it is empty");
    if keys.get(password).is_some() {
        let file = secret_file(password, "postgres-password", keys);
        section.string("password_file", &file, &keys.source(password));
    }
    let is_slot = |name: &str| {
        name.bytes()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'_')
    };
    let slot = name("slot", "debezium", is_slot, &mut section, keys);
    name(
        "publication",
        "dbz_publication",
        |name| !name.contains(char::is_control),
        &mut section,
        keys,
    );
    keys.mapped("slot.failover", "postgres.failover_slot");
    if keys.flag("slot.failover") == Some(true) {
        section.value("failover_slot", "true", &keys.source("slot.failover"));
    }
    match keys.word("plugin.name").as_str() {
        "pgoutput" => keys.not_needed("plugin.name", "walpost reads pgoutput too"),
        _ => keys.warn(
            "import.plugin",
            "plugin.name",
            "is not pgoutput, which walpost reads",
            "take over with `walpost init --from-slot`, which changes the plugin at the same position",
        ),
    }
    (section, slot)
}

/// Returns the file for the secret of key `name`, and says how it gets there. The value is never shown.
pub fn secret_file(name: &str, file: &str, keys: &mut Keys) -> String {
    let value = keys.get(name).unwrap_or_default();
    // Kafka's DirectoryConfigProvider has a file for each secret, as walpost does.
    let mounted = ["${dir:", "${directory:"].iter().find_map(|start| {
        let (folder, file) = value
            .strip_prefix(start)?
            .strip_suffix('}')?
            .split_once(':')?;
        folder
            .starts_with('/')
            .then(|| format!("{}/{file}", folder.trim_end_matches('/')))
    });
    if let Some(path) = mounted {
        keys.warn(
            "import.secret",
            name,
            "is read from the same file",
            &format!("mount {path} for walpost too"),
        );
        return path;
    }
    let message = match is_variable(&value) {
        true => "has a secret from a variable or a config provider, which walpost cannot ask",
        false => "has a secret, which is not copied",
    };
    keys.warn(
        "import.secret",
        name,
        message,
        &format!("write the secret alone into the file {file}, beside walpost.toml"),
    );
    file.into()
}

/// Writes the name of the slot or of the publication.
fn name(
    of: &str,
    default: &str,
    is_valid: fn(&str) -> bool,
    section: &mut Section,
    keys: &mut Keys,
) -> Option<String> {
    let key = format!("{of}.name");
    let fix = format!("set `postgres.{of}` to the connector's {of}");
    keys.mapped(&key, &format!("postgres.{of}"));
    let name = match keys.get(&key) {
        Some(_) => keys.setting(&key, &fix)?,
        None => default.into(),
    };
    if name.len() > 63 || !is_valid(&name) {
        keys.warn(
            "import.value",
            &key,
            &format!("is not a valid name of a {of}, so it is left out"),
            &fix,
        );
        return None;
    }
    section.string(of, &name, &keys.source(&key));
    Some(name)
}

/// Returns the URL and the keys that it is made of. What it lacks, libpq's variables can give.
fn url(keys: &mut Keys) -> Option<(String, Vec<String>)> {
    let mut sources = Vec::new();
    let mut part = |option: &str, variable: &str, is_valid: fn(char) -> bool| {
        let name = format!("database.{option}");
        let fix = format!("add it to {URL}, or set {variable}");
        if keys.get(&name).is_none() && option != "port" {
            keys.warn("import.value", &name, "is not set", &fix);
        }
        keys.mapped(&name, URL);
        let value = keys.setting(&name, &fix)?;
        if !value.chars().all(is_valid) {
            keys.warn(
                "import.value",
                &name,
                &format!("is not a valid {option}, so it is left out"),
                &fix,
            );
            return None;
        }
        sources.push(keys.source(&name));
        Some(value)
    };
    let host = part("hostname", "PGHOST", |c| {
        c.is_ascii_alphanumeric() || "-._:,[]".contains(c)
    });
    let port = part("port", "PGPORT", |c| c.is_ascii_digit());
    let user = part("user", "PGUSER", |_| true);
    // JDBC would read what follows a question mark as parameters, and one may be a password.
    let database = part("dbname", "PGDATABASE", |c| c != '?');
    let parameters = parameters(keys, &mut sources);
    if sources.is_empty() {
        return None;
    }
    let encoded = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let mut url = String::from("postgres://");
    url.extend(user.map(|user| format!("{}@", encoded(&user))));
    url.extend(host);
    url.extend(port.map(|port| format!(":{port}")));
    url.push('/');
    url.extend(database.map(|database| encoded(&database)));
    for (at, (name, value)) in parameters.iter().enumerate() {
        let separator = if at == 0 { '?' } else { '&' };
        url += &format!("{separator}{name}={}", encoded(value).replace("%2F", "/"));
    }
    Some((url, sources))
}

/// Translates what Debezium passes on to its JDBC driver.
fn parameters(keys: &mut Keys, sources: &mut Vec<String>) -> Vec<(&'static str, String)> {
    let mut found: Vec<(&str, String)> = Vec::new();
    for key in [keys.open("database."), keys.open("driver.")].concat() {
        let option = key
            .split_once('.')
            .map_or("", |(_, option)| option)
            .to_ascii_lowercase();
        let Some(&(_, ours, values)) = PARAMETERS.iter().find(|(known, ..)| *known == option)
        else {
            continue;
        };
        let fix = format!("add `{ours}` to {URL}");
        keys.mapped(&key, &format!("`{ours}` in {URL}"));
        let Some(mut value) = keys.setting(&key, &fix) else {
            continue;
        };
        if !values.is_empty() {
            value.make_ascii_lowercase();
            if !values.contains(&value.as_str()) {
                keys.warn(
                    "import.value",
                    &key,
                    "has a value that walpost lacks, so it is left out",
                    &fix,
                );
                continue;
            }
        }
        match ours {
            "keepalives" => value = u8::from(value == "true").to_string(),
            "sslkey" if !value.ends_with(".pem") => keys.warn(
                "import.tls",
                &key,
                "JDBC reads the key as DER or PKCS12, and walpost as PEM",
                "`openssl pkey -inform DER -in FILE -out client-key.pem`; name that file in `sslkey`",
            ),
            _ => {}
        }
        sources.push(keys.source(&key));
        found.push((ours, value));
    }
    // For JDBC `ssl=true` verifies the server, unless a mode or a factory says otherwise.
    let asks_for_tls = found.contains(&("ssl", "true".into()));
    found.retain(|(name, _)| *name != "ssl");
    if asks_for_tls && found.iter().all(|(name, _)| *name != "sslmode") {
        let verifies = found
            .iter()
            .all(|(_, value)| !value.ends_with("nonvalidatingfactory"));
        found.push((
            "sslmode",
            if verifies { "verify-full" } else { "require" }.into(),
        ));
    }
    found
}
