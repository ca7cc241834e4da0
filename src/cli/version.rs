//! What `--version` prints after its first line: the schema's version, the features, and the C libraries as they name themselves.
//! `scripts/release` reads these lines for the SBOM.

#![expect(unsafe_code)]

use std::ffi::{CStr, c_char};

use crate::postgres::schema_version::VERSION;

const FEATURES: [(&str, bool); 10] = [
    ("faults", cfg!(feature = "faults")),
    ("gssapi", cfg!(feature = "gssapi")),
    ("jemalloc", cfg!(feature = "jemalloc")),
    ("lz4", cfg!(feature = "lz4")),
    ("oidc", cfg!(feature = "oidc")),
    ("opentelemetry", cfg!(feature = "opentelemetry")),
    ("rabbitmq", cfg!(feature = "rabbitmq")),
    ("schemas", cfg!(feature = "schemas")),
    ("static", cfg!(feature = "static")),
    ("zstd", cfg!(feature = "zstd")),
];

pub fn details(allocator: Option<(&'static str, String)>) -> String {
    let kafka = kafka_features();
    // librdkafka builds without OIDC, and without an error, where it finds no curl.
    let is_there = |name: &str| name != "oidc" || kafka.split(' ').any(|has| has == name);
    let features: Vec<_> = FEATURES
        .into_iter()
        .filter_map(|(name, is_on)| (is_on && is_there(name)).then_some(name))
        .collect();
    let features = match features.is_empty() {
        true => "none".to_owned(),
        false => features.join(" "),
    };
    let mut lines =
        format!("schema version: {VERSION}\nfeatures: {features}\nlibrdkafka features: {kafka}\n");
    for (name, version) in libraries(allocator) {
        lines += &format!("{name} {version}\n");
    }
    lines
}

/// librdkafka's property `builtin.features`.
fn kafka_features() -> String {
    let config = rdkafka::ClientConfig::new().create_native_config();
    let features = config.and_then(|config| config.get("builtin.features"));
    let features = features.unwrap_or_else(|error| format!("unknown ({error})"));
    features.trim_end_matches('\0').replace(',', " ")
}

fn libraries(allocator: Option<(&'static str, String)>) -> Vec<(&'static str, String)> {
    // Of "OpenSSL 3.6.3 9 Jun 2026". LibreSSL has its own name there.
    let mut openssl = openssl::version::version().split(' ');
    let mut word = || openssl.next().unwrap_or_default();
    let mut libraries = vec![
        ("librdkafka", rdkafka::util::get_rdkafka_version().1),
        (word(), word().to_owned()),
        #[cfg(feature = "oidc")]
        ("curl", curl()),
        ("zlib", text(zlibVersion)),
        #[cfg(feature = "zstd")]
        ("zstd", text(ZSTD_versionString)),
        #[cfg(feature = "lz4")]
        ("lz4", text(LZ4_versionString)),
    ];
    libraries.extend(allocator);
    #[cfg(all(target_env = "musl", target_feature = "crt-static"))]
    libraries.push(("musl", text(musl_version)));
    libraries
}

unsafe extern "C" {
    #[cfg(feature = "oidc")]
    safe fn curl_version() -> *const c_char;
    safe fn zlibVersion() -> *const c_char;
    #[cfg(feature = "zstd")]
    safe fn ZSTD_versionString() -> *const c_char;
    #[cfg(feature = "lz4")]
    safe fn LZ4_versionString() -> *const c_char;
}

fn text(version: extern "C" fn() -> *const c_char) -> String {
    // SAFETY: each of this module's functions returns a C string in static memory.
    let version = unsafe { CStr::from_ptr(version()) };
    version.to_string_lossy().into_owned()
}

/// Of "libcurl/8.22.0-DEV OpenSSL/3.6.3".
#[cfg(feature = "oidc")]
fn curl() -> String {
    let all = text(curl_version);
    let version = all.split(['/', ' ', '-']).nth(1);
    version.unwrap_or_default().to_owned()
}

/// musl has no function for it.
#[cfg(all(target_env = "musl", target_feature = "crt-static"))]
extern "C" fn musl_version() -> *const c_char {
    unsafe extern "C" {
        static __libc_version: c_char;
    }
    &raw const __libc_version
}
