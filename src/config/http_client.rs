//! The keys with which `[registry]` and `[[consumer]]` say how their server is reached.

use super::Problem;
use crate::net::{http_client::ClientSettings, proxy};

/// Returns the keys that are set.
pub(super) fn set_keys(settings: &ClientSettings) -> impl Iterator<Item = &'static str> + use<> {
    let keys = [
        ("proxy", settings.proxy.is_some()),
        ("ca_file", settings.tls.ca_file.is_some()),
        ("cert_file", settings.tls.cert_file.is_some()),
        ("key_file", settings.tls.key_file.is_some()),
    ];
    (keys.into_iter()).filter_map(|(key, is_set)| is_set.then_some(key))
}

/// `section` is the path of the keys, such as `consumer.0`.
pub(super) fn check(settings: &ClientSettings, section: &str, url: &str) -> Result<(), Problem> {
    let problem = |key: &str, why: &str| Err(Problem::new(format!("{section}.{key}"), why));
    if let Some(Err(why)) = settings.proxy.as_ref().map(proxy::check) {
        return problem("proxy", &why);
    }
    if let Some(key) = set_keys(settings).find(|key| *key != "proxy")
        && !url.trim().to_ascii_lowercase().starts_with("https://")
    {
        return problem(key, "has no effect without https:// in `url`");
    }
    match (&settings.tls.cert_file, &settings.tls.key_file) {
        (Some(_), None) => problem("cert_file", "needs `key_file`, which may be the same file"),
        (None, Some(_)) => problem("key_file", "needs `cert_file`, which may be the same file"),
        _ => Ok(()),
    }
}
