//! Headers that a topic's former producer always sent, and that walpost would not. Consumers may depend on one that the
//! producer's library added by itself, such as Spring's `__TypeId__`.

use std::collections::BTreeSet;

use crate::{
    base::{
        finding::{Findings, Level},
        toml_string::toml_string,
    },
    config::{Config, mappings},
    core::record::mapping::{
        Format, Mapping, Placement, RESERVED_HEADERS, Role, WAL_POSITION, WAL_TIMELINE,
    },
    sink::{
        kafka::newest::{Newest, Sampled},
        sample::Sample,
    },
};

/// At most this many headers are named.
const MOST_NAMED: usize = 20;

/// The headers of tracers and of Debezium's context, in lower case. A `*` stands for any end.
const IGNORED: &[&str] = &[
    "__debezium.context.*",
    "b3",
    "baggage",
    "ce_traceparent",
    "ce_tracestate",
    "dd-pathway-ctx*",
    "elasticapmtraceparent",
    "newrelic",
    "ot-baggage-*",
    "ot-tracer-*",
    "sentry-trace",
    "sw8*",
    "traceparent",
    "tracestate",
    "uber-trace-id",
    "uberctx-*",
    "x-amzn-trace-id",
    "x-b3-*",
    "x-cloud-trace-context",
    "x-datadog-*",
    "x_instana_*",
];

pub fn check(config: &Config, sample: &Sample, newest: &Newest, findings: &mut Findings) {
    // Such a mapping has to be replaced, so its headers mean nothing yet.
    let mut found = findings.found().iter();
    if found.any(|one| one.id == "table.columns" && one.level == Level::Fail) {
        return;
    }
    // An invalid mapping has ended the command before this.
    let mappings = mappings(config).unwrap_or_default();
    for (topic, records) in &newest.records {
        let Some(expected) = sample.expected().get(topic) else {
            continue;
        };
        let theirs = common_headers(records);
        for mapping in &mappings {
            if let Some(of_rows) = expected.headers.get(&mapping.table.to_string()) {
                compare(topic, &theirs, mapping, of_rows.as_ref(), findings);
            }
        }
    }
}

/// Returns the headers that all records have. Serializers add none to a tombstone, so those do not count.
fn common_headers(records: &[Sampled]) -> BTreeSet<&str> {
    let events = records.iter().filter(|record| !record.is_tombstone);
    let names =
        events.map(|it| BTreeSet::from_iter(it.headers.iter().map(|(name, _)| name.as_str())));
    let mut common = names.reduce(|all, one| &all & &one).unwrap_or_default();
    common.retain(|name| !is_ignored(name));
    common
}

fn is_ignored(name: &str) -> bool {
    let name = name.to_lowercase();
    let matches = |pattern: &&str| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == *pattern,
    };
    // Another slot's backfill or replay has headers that ordinary records lack.
    name.starts_with(RESERVED_HEADERS) || IGNORED.iter().any(matches)
}

/// Returns whether the configuration alone gives records this header. Many outboxes have no row to try.
fn is_configured(mapping: &Mapping, name: &str) -> bool {
    let mut roles = mapping.headers().iter();
    let is_attribute = |attribute: &str| match attribute {
        "specversion" | "id" | "source" | "type" | "time" => true,
        "subject" => mapping.column(Role::AggregateId).is_some(),
        _ => mapping
            .additional
            .iter()
            .any(|it| it.placement == Placement::Envelope && it.name() == attribute),
    };
    roles.any(|(role, header)| *header == name && mapping.column(*role).is_some())
        || mapping.adds_header(name.as_bytes())
        || mapping.includes_position() && [WAL_POSITION, WAL_TIMELINE].contains(&name)
        || mapping.is_cloudevents() && name == "content-type"
        || mapping.format == Format::Cloudevents
            && name.strip_prefix("ce_").is_some_and(is_attribute)
}

/// `of_rows` has the headers of the table's sampled rows, if there are any.
fn compare(
    topic: &str,
    theirs: &BTreeSet<&str>,
    mapping: &Mapping,
    of_rows: Option<&BTreeSet<String>>,
    findings: &mut Findings,
) {
    let is_sent =
        |name: &str| is_configured(mapping, name) || of_rows.is_some_and(|it| it.contains(name));
    let lacking = Vec::from_iter(theirs.iter().copied().filter(|name| !is_sent(name)));
    if lacking.is_empty() {
        return;
    }
    let mut message = format!(
        "topic {topic}: all its sampled records have {}, which walpost would not send for table {}",
        list(&lacking),
        mapping.table
    );
    if let (None, Some(column)) = (of_rows, mapping.column(Role::Headers)) {
        message += &format!(". Column {column} may supply them, but no row was sampled");
    }
    findings.warn("kafka.headers", topic, message, &fix(mapping, &lacking));
}

fn list(names: &[&str]) -> String {
    let quoted = Vec::from_iter(
        names
            .iter()
            .take(MOST_NAMED)
            .map(|name| format!("{name:?}")),
    )
    .join(", ");
    match names.len() {
        1 => format!("header {quoted}"),
        count if count <= MOST_NAMED => format!("headers {quoted}"),
        count => format!("headers {quoted} and {} more", count - MOST_NAMED),
    }
}

fn fix(mapping: &Mapping, lacking: &[&str]) -> String {
    let (reserved, free): (Vec<&str>, Vec<&str>) = lacking
        .iter()
        .partition(|name| mapping.is_built_in(name.as_bytes()));
    let mut steps = Vec::new();
    if let Some(name) = free.iter().find(|name| !name.trim().is_empty()) {
        let name = toml_string(name);
        steps.push(format!(
            "add each header that consumers need to its `[[outbox]]`, as in `additional = [{{ column = \"COLUMN\", placement = \"header\", \
             as = {name} }}]` or `constant_headers = {{ {name} = \"VALUE\" }}`; see `walpost docs clients`"
        ));
    }
    if free.iter().any(|name| name.trim().is_empty()) {
        steps
            .push("A header without a name can come only from the column of role `headers`".into());
    }
    if !reserved.is_empty() {
        steps.push(format!(
            "Only walpost itself sets {}: `walpost docs records` says when, and from which columns",
            list(&reserved)
        ));
    }
    steps.join(". ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::record::tests::mapping;

    #[test]
    fn tombstones_tracers_and_occasional_headers_do_not_count() {
        let record = |names: &str, is_tombstone| Sampled {
            headers: names.split(' ').map(|it| (it.into(), Vec::new())).collect(),
            is_tombstone,
            ..Sampled::default()
        };
        let all =
            "__TypeId__ b3x b3 traceparent X-B3-SpanId __debezium.context.taskId walpost_replay";
        let records = [
            record("id", true),
            record(&format!("{all} rare"), false),
            record(all, false),
        ];
        assert_eq!(common_headers(&records), ["__TypeId__", "b3x"].into());
        assert!(common_headers(&records[..1]).is_empty());
    }

    #[test]
    fn a_header_can_come_from_the_configuration_or_from_rows() {
        for (settings, of_row, theirs, words) in [
            ("", None, "event_id", None),
            ("", Some("a"), "a", None),
            ("constant_headers = { a = 'b' }", None, "a", None),
            (
                "additional = [{ column = 'a', placement = 'header' }]",
                None,
                "a",
                None,
            ),
            ("format = 'cloudevents'", None, "ce_id", None),
            (
                "format = 'cloudevents'",
                None,
                "ce_other",
                Some("Only walpost itself"),
            ),
            (
                "columns.event_type = false",
                None,
                "event_type",
                Some("Only walpost itself"),
            ),
            ("", Some("A"), "a", Some(r#"have header \"a\","#)),
            ("", Some("a"), "", Some(r#"Some("A header without a name"#)),
            ("", None, "a", Some("no row was sampled")),
        ] {
            let mapping = mapping(&format!("table = 'outbox'\n{settings}"));
            let of_rows = of_row.map(|name: &str| BTreeSet::from([name.to_owned()]));
            let mut findings = Findings::default();
            compare(
                "t",
                &[theirs].into(),
                &mapping,
                of_rows.as_ref(),
                &mut findings,
            );
            let found = format!("{:?}", findings.found());
            assert!(
                words.map_or(found == "[]", |it| found.contains(it)),
                "{theirs}: {found}"
            );
        }
    }
}
