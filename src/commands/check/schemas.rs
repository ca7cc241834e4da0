//! The registry, the subjects that the configuration and the sampled rows name, and the files of a
//! folder of schemas.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use hyper::Uri;

use crate::{
    config::{Config, is_local, mappings},
    core::record::{
        mapping::Mapping,
        schemas::{
            cache::Lookup,
            rule::{Origin, Rule, Version},
        },
        topic_template::Part,
    },
    finding::Findings,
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
    let well = |(): &()| format!("registry {url} answers");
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
    for subject in subjects {
        let lookup = Lookup {
            rule: rule.clone(),
            subject: subject.clone(),
            version: match &rule.version {
                Version::Fixed(version) => version.clone(),
                Version::Latest | Version::Column(_) => String::new(),
            },
            known: None,
        };
        let found = source.look_up(lookup).await.result;
        findings.judge("registry.subject", &subject, found, |schema| {
            format!("{} is usable {}", schema.title, schema.schema.format())
        });
    }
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
