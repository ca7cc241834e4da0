//! The standard `OTEL_*` variables. The exporter's crate would pass over a bad value in silence, or
//! print it, so they are checked here. No warning shows a URL or a header: both may hold a secret.
//! <https://opentelemetry.io/docs/specs/otel/protocol/exporter/>

use std::{collections::HashMap, num::NonZeroU32, path::PathBuf, time::Duration};

use hyper::{Uri, header::HeaderName};
use percent_encoding::percent_decode_str;

use crate::os::env::Env;

/// A smaller `in_flight_rows` hardly slows a backlog, so it does not shorten the queue.
const MIN_DEFAULT_QUEUE: usize = 20_000;

const LIST_FIX: &str = "write NAME=VALUE, several with commas";
const IGNORED: &str = "is ignored";
const NO_SPANS: &str = "cannot be used, so no spans are exported";

const DEFAULT_ENDPOINT: &str = "http://localhost:4318/v1/traces";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Batching {
    /// Spans that may wait; further ones are lost.
    pub queue_size: usize,
    /// Spans in one request; at most `queue_size`.
    pub batch_size: usize,
    /// The longest wait for a batch to fill.
    pub delay: Duration,
}

pub(super) struct Settings {
    pub endpoint: Uri,
    /// The values are still percent-encoded, as the exporter's crate expects them.
    pub headers: HashMap<String, String>,
    pub attributes: Vec<(String, String)>,
    pub ca_file: Option<PathBuf>,
    /// For one batch, with all its attempts.
    pub timeout: Duration,
    pub service_name: Option<String>,
    pub batching: Batching,
}

/// A variable that cannot be followed. A platform may add one at any time, so it costs at most the spans.
#[derive(Debug)]
pub struct BadVariable {
    pub name: String,
    /// Follows the name in a sentence.
    pub effect: &'static str,
    pub fix: &'static str,
}

impl Settings {
    /// Returns no settings if a bad variable leaves no way to the collector.
    pub fn read(env: &Env, in_flight_rows: usize) -> (Option<Settings>, Vec<BadVariable>) {
        let bad = Vec::new();
        let mut reader = VariableReader { env, bad };
        (reader.settings(in_flight_rows), reader.bad)
    }

    /// Returns the collector's host and port, for messages.
    pub fn address(&self) -> &str {
        self.endpoint.authority().map_or("", |it| it.as_str())
    }
}

/// Returns the variable that switches the export off, if one does.
pub(super) fn turned_off_by(env: &Env) -> Option<&'static str> {
    let is_off = |(name, off): &(&str, &str)| matches!(env.get(name), Ok(Some(it)) if it.eq_ignore_ascii_case(off));
    let switches = [
        ("OTEL_SDK_DISABLED", "true"),
        ("OTEL_TRACES_EXPORTER", "none"),
    ];
    switches.into_iter().find(is_off).map(|(name, _)| name)
}

struct VariableReader<'a> {
    env: &'a Env,
    bad: Vec<BadVariable>,
}

impl<'a> VariableReader<'a> {
    fn settings(&mut self, in_flight_rows: usize) -> Option<Settings> {
        let millis = |number: usize| Duration::from_millis(number as u64);
        let timeout = self.number(&self.exporter_variable("TIMEOUT"), 10_000);
        let export_timeout = self.number("OTEL_BSP_EXPORT_TIMEOUT", timeout);
        // All rows in flight can be acknowledged at once.
        let queue_size = self.number(
            "OTEL_BSP_MAX_QUEUE_SIZE",
            in_flight_rows.max(MIN_DEFAULT_QUEUE),
        );
        let batch_size = self.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512);
        self.check_transport()?;
        Some(Settings {
            endpoint: self.endpoint()?,
            headers: self.headers()?,
            attributes: self.attributes().unwrap_or_default(),
            ca_file: self
                .text(&self.exporter_variable("CERTIFICATE"))
                .map(PathBuf::from),
            timeout: millis(timeout.min(export_timeout)),
            service_name: self.text("OTEL_SERVICE_NAME").map(str::to_owned),
            batching: Batching {
                queue_size,
                batch_size: batch_size.min(queue_size),
                delay: millis(self.number("OTEL_BSP_SCHEDULE_DELAY", 5000)),
            },
        })
    }

    /// Records a bad variable, and returns `None` in place of its value.
    fn reject<T>(&mut self, name: &str, effect: &'static str, fix: &'static str) -> Option<T> {
        let name = name.to_owned();
        self.bad.push(BadVariable { name, effect, fix });
        None
    }

    /// An empty variable counts as unset.
    fn text(&mut self, name: &str) -> Option<&'a str> {
        let text = self.env.filled(name);
        text.unwrap_or_else(|_| self.reject(name, IGNORED, "write it in UTF-8"))
    }

    /// Returns the name of the variable for traces if it is set, or else that for all signals.
    fn exporter_variable(&self, option: &str) -> String {
        let name = format!("OTEL_EXPORTER_OTLP_TRACES_{option}");
        match self.env.filled(&name) {
            Ok(None) => format!("OTEL_EXPORTER_OTLP_{option}"),
            _ => name,
        }
    }

    fn number(&mut self, name: &str, default: usize) -> usize {
        let fix = "write a whole number above 0, without a unit";
        let number: Option<NonZeroU32> = self.text(name).and_then(|text| {
            text.parse()
                .ok()
                .or_else(|| self.reject(name, IGNORED, fix))
        });
        number.map_or(default, |number| number.get() as usize)
    }

    fn endpoint(&mut self) -> Option<Uri> {
        let name = self.exporter_variable("ENDPOINT");
        let text = match self.text(&name) {
            None => DEFAULT_ENDPOINT.to_owned(),
            Some(whole) if name.contains("TRACES") => whole.to_owned(),
            Some(base) => format!("{}/v1/traces", base.trim_end_matches('/')),
        };
        let is_usable = |url: &Uri| {
            let has_host = url.authority().is_some_and(|it| !it.as_str().contains('@'));
            has_host && matches!(url.scheme_str(), Some("http" | "https"))
        };
        let fix = "write a URL that begins with http:// or https://; credentials belong in OTEL_EXPORTER_OTLP_HEADERS";
        let url = text.parse().ok().filter(is_usable);
        url.or_else(|| self.reject(&name, NO_SPANS, fix))
    }

    fn headers(&mut self) -> Option<HashMap<String, String>> {
        let name = self.exporter_variable("HEADERS");
        let mut headers = HashMap::new();
        for entry in entries(self.text(&name).unwrap_or_default()) {
            let Some((key, value)) = entry.filter(|(key, _)| HeaderName::try_from(*key).is_ok())
            else {
                return self.reject(&name, NO_SPANS, LIST_FIX);
            };
            if !value.is_empty() {
                headers.insert(key.to_owned(), value.to_owned());
            }
        }
        Some(headers)
    }

    fn attributes(&mut self) -> Option<Vec<(String, String)>> {
        let name = "OTEL_RESOURCE_ATTRIBUTES";
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let valid = entries(self.text(name)?).filter_map(|entry| {
            entry.or_else(|| self.reject(name, "has an entry that is ignored", LIST_FIX))
        });
        Some(
            valid
                .map(|(key, value)| (decode(key), decode(value)))
                .collect(),
        )
    }

    /// Returns `None` if every export would fail.
    fn check_transport(&mut self) -> Option<()> {
        let name = self.exporter_variable("PROTOCOL");
        let fix = "walpost exports only http/protobuf; set that, and the collector's port for HTTP, usually 4318";
        match self.text(&name).map(str::to_ascii_lowercase).as_deref() {
            None | Some("http/protobuf") => {}
            Some("grpc") => return self.reject(&name, NO_SPANS, fix),
            // A collector takes JSON and Protobuf on the same port.
            Some(_) => {
                self.reject::<()>(&name, IGNORED, fix);
            }
        }
        let name = self.exporter_variable("CLIENT_CERTIFICATE");
        if self.text(&name).is_some() {
            let fix = "walpost sends no client certificate; unset it, and use OTEL_EXPORTER_OTLP_HEADERS or a local collector";
            return self.reject(&name, NO_SPANS, fix);
        }
        let name = self.exporter_variable("COMPRESSION");
        if self
            .text(&name)
            .is_some_and(|it| !it.eq_ignore_ascii_case("none"))
        {
            self.reject::<()>(
                &name,
                IGNORED,
                "walpost exports spans without compression; unset it",
            );
        }
        Some(())
    }
}

/// Splits `a=b,c=d`. An entry without `=` is `None`.
fn entries(list: &str) -> impl Iterator<Item = Option<(&str, &str)>> {
    let filled = list.split(',').filter(|entry| !entry.trim().is_empty());
    filled.map(|entry| {
        entry
            .split_once('=')
            .map(|(key, value)| (key.trim(), value.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> (Option<Settings>, Vec<BadVariable>) {
        Settings::read(&variables.iter().copied().collect(), 50_000)
    }

    #[test]
    fn empty_means_unset_and_attributes_are_decoded() {
        let (settings, bad) = read(&[
            ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", ""),
            ("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant = shop"),
            ("OTEL_RESOURCE_ATTRIBUTES", "team=order%20desk%2C,"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", ""),
        ]);
        let settings = settings.unwrap();
        assert!(bad.is_empty(), "{bad:?}");
        assert_eq!(settings.headers["x-tenant"], "shop");
        assert_eq!(settings.attributes, [("team".into(), "order desk,".into())]);
        assert_eq!(settings.batching.queue_size, 50_000);
    }

    #[test]
    fn the_endpoint_for_all_signals_gets_a_path_and_that_for_traces_comes_first() {
        let all = ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://a.invalid/otlp/");
        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://b.invalid/in");
        let endpoint = |variables| read(variables).0.unwrap().endpoint.to_string();
        let both = [all, traces];
        assert_eq!(endpoint(&both[..1]), "https://a.invalid/otlp/v1/traces");
        assert_eq!(endpoint(&both), "http://b.invalid/in");
    }

    #[test]
    fn a_bad_variable_is_named_and_its_value_is_not_shown() {
        let without_spans = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://me:secret@a.invalid"),
            ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "secret.invalid:4318"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "a=b,Authorization: secret="),
            ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "secret"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "client.pem"),
        ];
        let with_defaults = [
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
            ("OTEL_RESOURCE_ATTRIBUTES", "secret"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", "0"),
        ];
        for variable in without_spans.into_iter().chain(with_defaults) {
            let (settings, bad) = read(&[variable]);
            assert_eq!(
                settings.is_some(),
                with_defaults.contains(&variable),
                "{variable:?}"
            );
            assert_eq!(bad[0].name, variable.0);
            assert!(!format!("{bad:?}").contains("secret"), "{bad:?}");
        }
    }
}
