//! What libpq takes and we don't: refused rather than ignored, because a connection could be less
//! safe than its user believes. Values that ask for what happens anyway are accepted.

/// libpq's keyword and variable ("" where it has none), and the values that change nothing.
const UNSUPPORTED: [(&str, &str, &[&str]); 25] = [
    ("fallback_application_name", "", &[]),
    ("gssdelegation", "PGGSSDELEGATION", &["0"]),
    ("gssencmode", "PGGSSENCMODE", &["disable", "prefer"]),
    ("gsslib", "PGGSSLIB", &[]),
    ("krbsrvname", "PGKRBSRVNAME", &["postgres"]),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS", &["disable"]),
    ("max_protocol_version", "PGMAXPROTOCOLVERSION", &["3.0"]),
    ("min_protocol_version", "PGMINPROTOCOLVERSION", &["3.0"]),
    ("oauth_client_id", "", &[]),
    ("oauth_client_secret", "", &[]),
    ("oauth_issuer", "", &[]),
    ("oauth_scope", "", &[]),
    ("requirepeer", "PGREQUIREPEER", &[]),
    ("requiressl", "PGREQUIRESSL", &["0"]),
    ("scram_client_key", "", &[]),
    ("scram_server_key", "", &[]),
    ("servicefile", "", &[]),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", &[]),
    (
        "ssl_min_protocol_version",
        "PGSSLMINPROTOCOLVERSION",
        &["TLSv1", "TLSv1.1", "TLSv1.2"],
    ),
    ("sslcertmode", "PGSSLCERTMODE", &["allow"]),
    ("sslcompression", "PGSSLCOMPRESSION", &["0"]),
    ("sslcrldir", "PGSSLCRLDIR", &[]),
    ("sslkeylogfile", "", &[]),
    ("sslnegotiation", "PGSSLNEGOTIATION", &["postgres"]),
    ("sslsni", "PGSSLSNI", &["1"]),
];

/// Whether libpq has this keyword and we don't; `Ok` for a value that changes nothing.
pub fn judge(key: &str, value: &str) -> Option<Result<(), String>> {
    let (_, _, harmless) = UNSUPPORTED.iter().find(|(keyword, ..)| *keyword == key)?;
    if value.is_empty() || harmless.iter().any(|word| word.eq_ignore_ascii_case(value)) {
        return Some(Ok(()));
    }
    Some(Err(format!(
        "connection parameter `{key}` is not supported; leave it out"
    )))
}

/// Keyword and variable of those that have one.
pub fn variables() -> impl Iterator<Item = (&'static str, &'static str)> {
    UNSUPPORTED
        .iter()
        .map(|(keyword, variable, _)| (*keyword, *variable))
        .filter(|(_, variable)| !variable.is_empty())
}
