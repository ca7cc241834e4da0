//! Parameters of other drivers' URLs: JDBC, SQLAlchemy, Prisma and the like. `DATABASE_URL` is shared
//! with the application, so its owner cannot leave them out.

use super::string::Pairs;

/// In lower case. They configure the application's pool, statements or session, and say nothing
/// about where or how safely to connect.
const OF_THE_APPLICATION: [&str; 37] = [
    // libpq; walpost names its own sessions.
    "application_name",
    "fallback_application_name",
    // JDBC
    "applicationname",
    "assumeminserverversion",
    "autosave",
    "binarytransfer",
    "characterencoding",
    "currentschema",
    "defaultrowfetchsize",
    "hostrecheckseconds",
    "loggerlevel",
    "logintimeout",
    "preferquerymode",
    "preparedstatementcachequeries",
    "preparethreshold",
    "rewritebatchedinserts",
    "sockettimeout",
    "stringtype",
    "tcpkeepalive",
    "useunicode",
    // Prisma
    "connection_limit",
    "max_connection_lifetime",
    "max_idle_connection_lifetime",
    "pool_timeout",
    "schema",
    "socket_timeout",
    "statement_cache_size",
    // SQLAlchemy
    "async_fallback",
    "prepared_statement_cache_size",
    // Doctrine, Rails, node-postgres, Go's drivers
    "charset",
    "encoding",
    "pool",
    "search_path",
    "serverversion",
    "statement_timeout",
    "timezone",
    "uselibpqcompat",
];

/// Translates the parameters into libpq's, with keys in lower case. One that asks for a safer
/// connection is never dropped: it is translated, or left to be refused as unknown.
pub fn translate(pairs: Pairs, is_jdbc: bool) -> Result<Pairs, String> {
    let mut found = Pairs::new();
    let (mut jdbc_ssl, mut is_unverified) = (false, false);
    let mut trusts_system = false;
    for (key, value) in pairs {
        let (key, word) = (key.to_ascii_lowercase(), value.to_ascii_lowercase());
        let mut put = |key: &str, value: &str| found.push((key.into(), value.into()));
        match (key.as_str(), word.as_str()) {
            (key, _) if OF_THE_APPLICATION.contains(&key) || key.starts_with("pool_") => {}
            ("client_encoding", "utf8" | "utf-8")
            | ("ssl" | "pgbouncer" | "loadbalancehosts", "false")
            | ("sslaccept", "accept_invalid_certs") => {}
            ("pgbouncer", _) => {
                return Err("`pgbouncer` marks the URL of a connection pooler, and walpost needs sessions of its own: \
                            set postgres.url to the server's direct address, without this parameter".into());
            }
            ("ssl", "true") if is_jdbc => jdbc_ssl = true,
            // As libpq reads it.
            ("ssl", "true") | ("sslmode", "no-verify") => put("sslmode", "require"),
            // asyncpg's name.
            ("ssl", _) => put("sslmode", &value),
            ("sslaccept", "strict") => trusts_system = true,
            ("sslfactory", "org.postgresql.ssl.defaultjavasslfactory") => trusts_system = true,
            ("sslfactory", "org.postgresql.ssl.nonvalidatingfactory") => is_unverified = true,
            ("sslfactory", "org.postgresql.ssl.libpqfactory") => {}
            ("connecttimeout", _) => put("connect_timeout", &value),
            ("channelbinding", _) => put("channel_binding", &value),
            ("database", _) => put("dbname", &value),
            ("username", _) => put("user", &value),
            ("targetservertype", _) => put("target_session_attrs", server_type(&word)),
            _ => put(&key, &value),
        }
    }
    let get = |found: &Pairs, key: &str| {
        let value = found.iter().rev().find(|(name, _)| name == key);
        value.map(|(_, value)| value.to_ascii_lowercase())
    };
    // For JDBC `ssl=true` verifies the server, which libpq's `require` does not.
    if jdbc_ssl && get(&found, "sslmode").is_none() {
        let mode = if is_unverified {
            "require"
        } else {
            "verify-full"
        };
        found.push(("sslmode".into(), mode.into()));
    }
    if trusts_system && get(&found, "sslmode").as_deref() != Some("disable") {
        found.push(("sslmode".into(), "verify-full".into()));
        if get(&found, "sslrootcert").is_none() {
            found.push(("sslrootcert".into(), "system".into()));
        }
    }
    Ok(found)
}

fn server_type(jdbc: &str) -> &str {
    match jdbc {
        // Only a primary is of use to walpost, so preferring one is asking for it.
        "master" | "preferprimary" => "primary",
        "secondary" | "slave" => "standby",
        "prefersecondary" | "preferslave" => "prefer-standby",
        same => same,
    }
}
