//! The registry, the subjects that the configuration and the sampled rows name, and the files of a
//! folder of schemas.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use hyper::Uri;

use crate::{
    base::finding::Findings,
    config::{Config, is_local, mappings, schemas::Decode},
    core::record::{
        mapping::Mapping,
        schemas::{
            cache::{Answer, Kind, Lookup},
            rule::{Origin, Rule, Version},
            warnings::Warning,
        },
        topic_template::{Part, Template},
    },
    registry::{Source, folder},
    sink::sample::Sample,
};

/// Runs after the tables were sampled, which gives the topics.
pub async fn check(
    config: &Config,
    sample: &Sample,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let source = Source::new(config);
    let is_up = config.registry.is_set() && registry(config, &source, findings).await;
    let encodes = config.outbox.iter().any(|one| one.format.is_registered());
    let decodes = config.consumer.iter().any(|one| one.decode != Decode::None);
    if config.registry.is_set() && !encodes && !decodes {
        let message = "[registry] is not used: no [[outbox]] encodes with its schemas, and no [[consumer]] decodes";
        let fix = "set `format` in an `[[outbox]]` to avro, protobuf or json-schema, or remove `[registry]`";
        findings.warn("registry.unused", source.url(), message, fix);
    }
    let mappings = mappings(config)?;
    for mapping in &mappings {
        let Some(rules) = &mapping.schemas else {
            continue;
        };
        for rule in [&rules.value].into_iter().chain(&rules.key) {
            match &rule.origin {
                Origin::Folder(path) => files(path, findings),
                Origin::Registry { .. } if is_up => {
                    let topics = topics(mapping, sample, mappings.len() == 1);
                    subjects(&source, rule, &topics, findings).await;
                }
                Origin::Registry { .. } => {}
            }
        }
    }
    Ok(())
}

async fn registry(config: &Config, source: &Source, findings: &mut Findings) -> bool {
    let url = source.url();
    let is_exposed = url.parse().is_ok_and(|url: Uri| {
        url.scheme_str() == Some("http") && !url.host().is_some_and(is_local)
    });
    if is_exposed && config.registry.has_login() {
        let message = format!("registry {url}: its login is sent without TLS");
        findings.warn(
            "registry.tls",
            url,
            message,
            "set `registry.url` to https://",
        );
    }
    let well = |(): &()| format!("registry {url} answers{}", source.describe_route());
    let reached = findings.judge("registry.connect", url, source.reach().await, well);
    reached.is_some()
}

/// Returns the topics that are known to be the table's. The sample does not tell its tables apart.
fn topics(mapping: &Mapping, sample: &Sample, is_only_table: bool) -> Vec<String> {
    let seen = sample.topics().iter();
    let seen = seen.filter(|(_, seen)| is_only_table && !seen.is_guessed);
    match mapping.route.only() {
        Some(topic) => vec![topic],
        None => seen.map(|(topic, _)| topic.clone()).collect(),
    }
}

/// Fetches the subjects that depend on no column. The sampled rows have fetched the others.
async fn subjects(source: &Source, rule: &Arc<Rule>, topics: &[String], findings: &mut Findings) {
    let subject = |topic: Option<&String>| {
        let parts = rule.subject.parts().iter().map(|part| match part {
            Part::Literal(text) => Some(text.as_str()),
            Part::Column(name) => topic.filter(|_| rule.means_topic(name)).map(String::as_str),
        });
        parts.collect::<Option<String>>()
    };
    let topics = topics.iter().map(Some).chain([None]);
    let subjects: BTreeSet<_> = topics.filter_map(subject).collect();
    let lookups = subjects.into_iter().map(|subject| Lookup {
        rule: rule.clone(),
        subject,
        version: match &rule.version {
            Version::Fixed(version) => version.clone(),
            Version::Latest | Version::NewestFitting | Version::Column(_) => String::new(),
        },
        known: None,
    });
    let lookups: Vec<_> = lookups.collect();
    for Answer { lookup, result } in source.look_up_all(lookups).await {
        let subject = lookup.subject;
        if let (Err(failure), Origin::Registry { format, .. }) = (&result, &rule.origin)
            && failure.kind == Kind::Missing
        {
            let fix = format!(
                "correct `{}`, or register the schema's file (give curl your login, if the registry needs one): `{}`",
                rule.key,
                source.register_command(&subject, *format)
            );
            findings.fail("registry.subject", &subject, &failure.problem.cause, &fix);
            continue;
        }
        let usable = findings.judge("registry.subject", &subject, result, |schema| {
            format!("{} is usable {}", schema.title, schema.schema.format())
        });
        if let Some(warning) = usable.and_then(|schema| Warning::of_rules(&schema)) {
            warn_once(&subject, &warning, findings);
        }
    }
}

/// Adds the warning unless a row or another table has led to it already.
pub fn warn_once(subject: &str, warning: &Warning, findings: &mut Findings) {
    if !findings.found().iter().any(|it| it.message == warning.text) {
        findings.warn("registry.subject", subject, &warning.text, warning.fix);
    }
}

/// Returns the rules of this table that ask the registry.
fn registered(mapping: &Mapping) -> Vec<&Arc<Rule>> {
    let rules = mapping.schemas.iter();
    let rules = rules.flat_map(|rules| [&rules.value].into_iter().chain(&rules.key));
    rules.filter(|rule| !rule.is_of_files()).collect()
}

/// Warns of the subjects whose names only a row can tell, for a table that has none.
pub fn without_rows(table: &str, mapping: &Mapping, findings: &mut Findings) {
    for rule in registered(mapping) {
        let is_known = |name: &str| rule.means_topic(name) && mapping.route.only().is_some();
        if rule.subject.columns().all(is_known) {
            continue;
        }
        let parts = rule.subject.parts().iter().map(|part| match part {
            Part::Literal(text) => text.as_str().to_owned(),
            Part::Column(name) => format!("{{{name}}}"),
        });
        let subject: String = parts.collect();
        let message =
            format!("table {table}: has no event, so its subjects {subject} were not looked up");
        let fix = "register each one before its first event, which otherwise waits; see `walpost docs schemas`";
        findings.warn("table.rows", table, message, fix);
    }
}

/// Returns the fix if a subject or a message names the only column that the table lacks.
pub fn misspelt(mapping: &Mapping, columns: &[String]) -> Option<String> {
    let exists = |name: &str| columns.iter().any(|column| column == name);
    let lacking: Vec<&str> = mapping.lacking(exists).collect();
    let [name] = lacking[..] else {
        return None;
    };
    let mut rules = registered(mapping).into_iter();
    let has_name = |template: &Template| template.columns().any(|column| column == name);
    let key = rules.find_map(|rule| match &rule.message {
        _ if has_name(&rule.subject) => Some(rule.key.as_str()),
        Some(message) if has_name(message) => Some("protobuf_message"),
        _ => None,
    })?;
    let alike = columns
        .iter()
        .map(|column| (strsim::jaro_winkler(name, column), column));
    let nearest = alike.max_by(|(a, _), (b, _)| a.total_cmp(b));
    Some(match nearest.filter(|(likeness, _)| *likeness > 0.8) {
        Some((_, column)) => format!("correct `{key}`: did you mean {{{column}}}?"),
        None => format!("correct `{key}`, or add the column"),
    })
}

fn files(path: &Path, findings: &mut Findings) {
    let (id, name) = ("schemas.files", path.display().to_string());
    let files = match folder::load_all(path) {
        Ok(files) => files,
        Err(failure) => return findings.error(id, &name, &failure),
    };
    if files.iter().all(Result::is_ok) {
        let message = format!("folder {name}: all {} schemas are usable", files.len());
        findings.pass(id, &name, message);
    }
    for failure in files.iter().filter_map(|file| file.as_ref().err()) {
        findings.error(id, &name, failure);
    }
}
