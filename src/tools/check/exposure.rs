//! What others can read or write who have no business with it: connections without proof of the server, files with
//! secrets, messages that any role may write into the log.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, path::Path};

use crate::{
    base::{
        command_line::protect_file,
        finding::Findings,
        fix::{Fix, FixId, RunAs},
    },
    config::{Config, holds_secret, is_local},
    os::env::Setting,
    postgres::{
        admin::server_settings::ServerSettings,
        client::{
            conninfo::{Address, ConnInfo, Root, SslMode},
            quote::ident,
        },
    },
    sink::profile::Profile,
};

/// Needs no server. `settings` are the values that are set, with where.
pub fn check(config: &Config, settings: &[Setting], info: &ConnInfo, findings: &mut Findings) {
    postgres(info, findings);
    (Profile::of(config).check_settings)(config, findings);
    let files = config
        .secret_files()
        .chain(with_secret(config, settings, info));
    let files: BTreeSet<_> = files.collect();
    for file in files.into_iter().filter(|file| others_can_read(file)) {
        let name = file.display().to_string();
        let message =
            format!("file {name} holds a secret, and other users of this machine can read it");
        let fix = Fix::steps(FixId::ProtectFile).command(protect_file(&name));
        findings.warn("config.file", &name, message, fix);
    }
}

/// The file of the configuration, if a password is in it.
fn with_secret<'a>(config: &Config, settings: &'a [Setting], info: &ConnInfo) -> Option<&'a Path> {
    let is_secret = |key: &str| match key {
        "postgres.url" => info.has_password_in_string(),
        "rabbitmq.url" => config.rabbitmq.iter().any(|one| one.url.password.is_some()),
        key => holds_secret(key) || config.has_proxy_login(key),
    };
    let secrets = settings.iter().filter(|setting| is_secret(&setting.key));
    // file:line:column; a variable has no such place.
    let mut files = secrets.filter_map(|setting| setting.from.rsplitn(3, ':').nth(2));
    files.next().map(Path::new)
}

/// As libpq judges its password file.
fn others_can_read(file: &Path) -> bool {
    // Of files that somebody else put there, such as a container's secrets, this process changes nothing.
    let ours = rustix::process::geteuid().as_raw();
    fs::metadata(file).is_ok_and(|facts| facts.uid() == ours && facts.mode() & 0o044 != 0)
}

fn postgres(info: &ConnInfo, findings: &mut Findings) {
    let is_far = |address: &Address| match address {
        Address::Unix(_) => false,
        Address::Tcp { name, ip } => match ip {
            Some(ip) => !ip.is_loopback(),
            None => !is_local(name),
        },
    };
    let far = info.hosts.iter().filter(|host| is_far(&host.address));
    let far: Vec<_> = far.map(ToString::to_string).collect();
    let is_proven = info.tls.mode == SslMode::VerifyFull && info.tls.root != Root::None;
    if far.is_empty() || is_proven {
        return;
    }
    let server = far.join(", ");
    let message = format!(
        "server {server}: sslmode={} doesn't prove that it is the right one, so who controls the network can read events and take its place",
        info.tls.mode
    );
    let fix = "add `sslmode=verify-full&sslrootcert=system` to `postgres.url`, or the file of your own authority's certificate";
    findings.warn("postgres.tls", &server, message, fix);
}

/// What every role may do in the database.
pub fn messages(server_settings: &ServerSettings, info: &ConnInfo, findings: &mut Findings) {
    let functions = server_settings.public_messages.join(", ");
    if functions.is_empty() {
        return;
    }
    let message = "server: every role that may connect can write logical messages of any size into the WAL, and each slot's reader gets them";
    // The functions of schema walpost run with the rights of its owner.
    let mut roles = vec![ident(&info.user)];
    roles.extend(server_settings.schema_owner.as_deref().map(ident));
    roles.dedup();
    let user = roles.join(", ");
    let database = ident(&info.database);
    let fix = Fix::steps(FixId::RestrictMessages)
        .sql(
            RunAs::Superuser,
            format!(
                "REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC; GRANT EXECUTE ON \
                 FUNCTION {functions} TO {user}"
            ),
        )
        .text(&format!(
            " as a superuser. A managed server has none: there, grant CONNECT only to the roles \
             that need it, and `REVOKE CONNECT ON DATABASE {database} FROM PUBLIC`"
        ));
    findings.warn("postgres.messages", "pg_logical_emit_message", message, fix);
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt as _, time::Duration};

    use super::*;
    use crate::os::env::{Env, Secret};

    fn found(url: &str, brokers: &str, properties: &[(&str, &str)]) -> Vec<&'static str> {
        let mut config = Config::default();
        config.kafka.brokers = brokers.into();
        let properties = properties
            .iter()
            .map(|(name, value)| ((*name).into(), (*value).into()));
        config.kafka.properties = properties.collect();
        let env = Env::default();
        let url = Secret::new(url);
        let info = ConnInfo::new(Some(&url), None, std::time::Duration::from_secs(1), &env);
        let mut findings = Findings::default();
        check(
            &config,
            &[],
            &info.expect("a connection string"),
            &mut findings,
        );
        findings.found().iter().map(|finding| finding.id).collect()
    }

    #[test]
    fn only_connections_over_a_network_need_proof_of_the_server() {
        let near = "postgres://w@127.0.0.1/app";
        assert_eq!(found(near, "localhost:9092,[::1]:9092", &[]), [""; 0]);
        let far = "postgres://w@db.example/app";
        assert_eq!(found(far, "k1:9092", &[]), ["postgres.tls", "kafka.tls"]);
        let proven = format!("{far}?sslmode=verify-full&sslrootcert=system");
        let tls = ("security.protocol", "SASL_SSL");
        assert_eq!(found(&proven, "k1:9092", &[tls]), [""; 0]);
        let blind = ("enable.ssl.certificate.verification", "false");
        assert_eq!(found(&proven, "k1:9092", &[tls, blind]), ["kafka.tls"]);
    }

    #[test]
    fn a_configuration_with_a_password_is_for_its_owner_alone() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let readable = |mode, key: &str, url| {
            fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
            let setting = Setting {
                key: key.into(),
                value: None,
                from: format!("{}:7:1", file.path().display()),
            };
            let env = Env::default();
            let info = ConnInfo::new(Some(&Secret::new(url)), None, Duration::from_secs(1), &env);
            let mut findings = Findings::default();
            let config = Config::default();
            check(&config, &[setting], &info.unwrap(), &mut findings);
            findings.found().iter().any(|f| f.id == "config.file")
        };
        let (with, without) = ("postgres://w:secret@localhost", "postgres://w@localhost");
        assert!(readable(0o640, "postgres.url", with));
        assert!(!readable(0o600, "postgres.url", with));
        assert!(!readable(0o644, "postgres.url", without));
        assert!(readable(0o644, "kafka.properties.sasl.password", without));
        assert!(!readable(0o644, "kafka.properties.linger.ms", without));

        let name = file.path().to_str().unwrap();
        fs::set_permissions(name, fs::Permissions::from_mode(0o640)).unwrap();
        let key = ("ssl.key.location", name);
        assert_eq!(found(without, "localhost:9092", &[key]), ["config.file"]);
    }
}
