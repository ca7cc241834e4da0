//! Proposes `consumer.columns` from the names of a table's columns, and those of sampled members and headers. Where several
//! sources or columns fit, it takes none, and asks.

use super::sources::{SampledSource, SampledSources, fold, is_bare, path_to};
use crate::{
    base::{finding::Findings, toml_string::toml_string},
    consume::{
        consumer::{Consumer, TableMode},
        core::ConsumerRecord,
        event::value::{Scalar, TextForm},
        store::table::column::Column,
    },
};

const ID: &str = "consumer.columns";

/// Rivals in a question, at most.
const MOST_RIVALS: usize = 5;

/// A question or an obstacle, and what the user does about it.
type Question = (String, String);

/// `records` are those that the table would get as rows.
pub fn propose(
    consumer: &Consumer,
    mode: TableMode,
    columns: &[Column],
    records: &[&ConsumerRecord],
    findings: &mut Findings,
) {
    let name = &consumer.name;
    let mut proposal = Proposal {
        columns: Vec::from_iter(columns.iter().filter(|it| !it.is_generated)),
        sources: SampledSources::of(records),
        records,
        questions: Vec::new(),
    };
    let (kind, fixed) = match mode {
        TableMode::State => (
            "With `version`, its table has one row for each key, with the newest state",
            proposal.find_key_and_version(consumer),
        ),
        TableMode::Events => (
            "Without `version`, its table gets one row for each event; for each key's newest state, set `version`",
            proposal.find_id(),
        ),
    };
    let message = format!("consumer {name} has no `columns`. {kind}");
    match fixed {
        Ok(fixed) => findings.fail(ID, name, message, &proposal.complete(&fixed)),
        Err((why, fix)) => findings.fail(ID, name, format!("{message}. {why}"), &fix),
    }
    for (question, fix) in proposal.questions {
        findings.warn(ID, name, format!("consumer {name}: {question}"), &fix);
    }
}

struct Proposal<'a> {
    columns: Vec<&'a Column>,
    sources: SampledSources,
    records: &'a [&'a ConsumerRecord],
    questions: Vec<Question>,
}

/// The columns without which the configuration is refused, each with its source.
type Fixed<'a> = Vec<(&'a Column, &'static str)>;

impl<'a> Proposal<'a> {
    /// Returns the columns that pass `fits`, narrowed by each preference that some of them pass.
    fn narrow(
        &self,
        fits: impl Fn(&Column) -> bool,
        preferences: &[&dyn Fn(&Column) -> bool],
    ) -> Vec<&'a Column> {
        let mut found = Vec::from_iter(self.columns.iter().copied().filter(|it| fits(it)));
        for prefers in preferences {
            if found.iter().any(|it| prefers(it)) {
                found.retain(|it| prefers(it));
            }
        }
        found
    }

    fn find_key_and_version(&mut self, consumer: &Consumer) -> Result<Fixed<'a>, Question> {
        let takes_keys = |column: &Column| {
            let mut keys = self
                .records
                .iter()
                .filter_map(|it| it.key.as_deref())
                .peekable();
            column.is_unique
                && column.key_kind().is_some_and(|kind| {
                    keys.peek().is_none() || keys.any(|key| kind.identity(key).is_ok())
                })
        };
        let equals_key = |column: &Column| {
            self.sources
                .rivals(&column.name)
                .iter()
                .any(|it| it.is_key())
        };
        let keys = self.narrow(takes_keys, &[&equals_key, &|it| !it.has_default]);
        let lack = "no column of its own has a unique index and can take the records' keys";
        let key = only(
            &keys,
            "key",
            lack,
            "add a column such as `key text UNIQUE`. To keep a key of several columns, use a function",
        )?;
        let namesakes = self.sources.rivals(&key.name);
        if let Some(other) = namesakes.first().filter(|_| !equals_key(key)) {
            let question = format!(
                "is column {} meant to have the record's key? That differs from {}",
                key.name, other.text
            );
            let fix = "if not, give the key a unique column of its own, or use a function";
            self.questions.push((question, fix.into()));
        }
        let attribute = consumer.parser.version.as_ref().map_or("", |it| it.name());
        let attribute = fold(attribute.rsplit("->").next().unwrap_or_default());
        let may_be_version = |column: &Column| {
            let name = fold(&column.name);
            let is_of_format = ["schema", "api"].iter().any(|it| name.starts_with(it));
            let fits = name == attribute
                || name == "revision"
                || name.ends_with("version") && !is_of_format;
            fits && column.can_hold_version() && column.name != key.name
        };
        let is_namesake = |it: &Column| fold(&it.name) == attribute;
        let versions = self.narrow(
            may_be_version,
            &[&is_namesake, &|it| fold(&it.name) == "version"],
        );
        let lack = "no column has an integer type and the name of a version";
        let version = only(
            &versions,
            "version",
            lack,
            "add a column `version bigint`, or write `columns` yourself",
        )?;
        Ok(vec![(key, "key"), (version, "version")])
    }

    fn find_id(&mut self) -> Result<Fixed<'a>, Question> {
        let names_event = |it: &Column| ["eventid", "messageid"].contains(&fold(&it.name).as_str());
        let ids = self.narrow(|it| it.is_unique && it.is_uuid(), &[&names_event]);
        let lack = "no column of type uuid has a unique index of its own for the event's id";
        let id = only(
            &ids,
            "id",
            lack,
            "add a column `event_id uuid UNIQUE`, set `version`, or use a function",
        )?;
        if !names_event(id) {
            let question = format!(
                "is column {} the id of an event, or of the entity that events change?",
                id.name
            );
            let fix = "for an entity's id, the proposal is wrong: set `version`, or use a function if the events have none";
            self.questions.push((question, fix.into()));
        }
        Ok(vec![(id, "id")])
    }

    /// Returns the line for the configuration, and names the columns for which no source was found.
    fn complete(&mut self, fixed: &Fixed<'a>) -> String {
        let mut pairs = Vec::new();
        let mut others = Vec::new();
        for column in self.columns.clone() {
            let source = match fixed.iter().find(|(it, _)| it.name == column.name) {
                Some((_, source)) => Ok(Some((*source).into())),
                // The table numbers its rows itself.
                None if column.is_unique && column.has_default => continue,
                None => self.source_by_name(column),
            };
            match source {
                Ok(Some(_)) if column.has_fields || column.cuts_long_values() => {
                    let why = format!(
                        "column {} has type {}, which would cut or misread values",
                        column.name, column.declared
                    );
                    self.questions.push((
                        why,
                        "change its type to text or interval, or use a function".into(),
                    ));
                }
                Ok(None) if column.needs_value => {
                    let why = format!(
                        "what fills column {}? It needs a value, and no source has its name",
                        column.name
                    );
                    let fix = "give it a source in `columns`, or a default. Only a function can compute a value";
                    self.questions.push((why, fix.into()));
                }
                Ok(Some(source)) => pairs.push(pair(column, &source)),
                Ok(None) => others.push(column.name.as_str()),
                Err(question) => self.questions.push(question),
            }
        }
        let mut advice = format!(
            "check this proposal, and add it to the [[consumer]]: columns = {{ {} }}",
            pairs.join(", ")
        );
        if !others.is_empty() {
            advice += &format!("; no source was found for {}", others.join(", "));
        }
        if self.records.is_empty() {
            advice += "; no record was read, so its sources are guesses";
        }
        advice
    }

    /// Whether a member lies in an object that may be another entity than the row's, such as the `status` of an order's customer.
    fn is_aside(&self, source: &SampledSource, column: &Column) -> bool {
        let Some(parent) = source
            .parent
            .as_ref()
            .filter(|_| source.fits_by_own_name(&column.name))
        else {
            return false;
        };
        let count_columns = |object: &String| {
            let has_member = |it: &&&Column| {
                self.sources
                    .rivals(&it.name)
                    .iter()
                    .any(|it| it.parent.as_ref() == Some(object))
            };
            self.columns.iter().filter(has_member).count()
        };
        let envelopes = ["payload", "data", "after", "state", "body", "detail"];
        let is_envelope = parent.split("->").all(|step| envelopes.contains(&step));
        let all = self
            .columns
            .iter()
            .flat_map(|it| self.sources.rivals(&it.name));
        let most = all
            .filter_map(|it| it.parent.as_ref())
            .map(count_columns)
            .max();
        !is_envelope && count_columns(parent) < most.unwrap_or_default().max(2)
    }

    fn source_by_name(&self, column: &Column) -> Result<Option<String>, Question> {
        let name = fold(&column.name);
        let of_event = match name.as_str() {
            "eventid" => Some("id"),
            "eventtype" | "type" => Some("type"),
            "occurredat" => Some("occurred_at"),
            "aggregateid" | "key" => Some("key"),
            _ => None,
        };
        let otherwise = match name.as_str() {
            "payload" | "data" | "state" | "document" | "body"
                if column.kind.form == TextForm::Json =>
            {
                Some("payload")
            }
            _ => None,
        };
        let ask = |question: String, choices: Vec<String>| {
            let pairs = Vec::from_iter(choices.iter().map(|it| format!("`{}`", pair(column, it))));
            Err((
                question,
                format!("add one of these to `columns`: {}", pairs.join(", ")),
            ))
        };
        match &self.sources.rivals(&column.name)[..] {
            [] if self.sources.is_empty() && of_event.is_some() => Ok(of_event.map(Into::into)),
            // Without records, the likeliest source of a value that the table needs is a member of its name.
            [] if otherwise.is_none() && self.sources.is_empty() && column.needs_value => {
                Ok(path_to("payload", &column.name))
            }
            [] => Ok(otherwise.map(Into::into)),
            [only] if only.has_number && column.kind.scalar == Scalar::Moment => {
                let units = ["seconds", "milliseconds", "microseconds"];
                let question = format!(
                    "column {} would get a number from {}. What does that count since 1970? Only a function can take days",
                    column.name, only.text
                );
                ask(
                    question,
                    Vec::from(units.map(|unit| format!("{unit}({})", only.text))),
                )
            }
            [only] if self.is_aside(only, column) => {
                let question = format!(
                    "does {} fill column {}? It may belong to another entity",
                    only.text, column.name
                );
                Err((
                    question,
                    format!(
                        "if it does, add `{}` to `columns`",
                        pair(column, &only.text)
                    ),
                ))
            }
            [only] => Ok(Some(only.text.clone())),
            rivals => {
                let rivals = &rivals[..rivals.len().min(MOST_RIVALS)];
                let described = rivals.iter().map(|it| {
                    format!(
                        "{} (in {} of {} records)",
                        it.text,
                        it.records(),
                        self.records.len()
                    )
                });
                let question = format!(
                    "which source fills column {}: {}?",
                    column.name,
                    Vec::from_iter(described).join(" or ")
                );
                ask(question, rivals.iter().map(|it| it.text.clone()).collect())
            }
        }
    }
}

/// Returns the one column that can have this source.
fn only<'a>(
    found: &[&'a Column],
    source: &str,
    lack: &str,
    fix: &str,
) -> Result<&'a Column, Question> {
    match found {
        [one] => Ok(one),
        [] => Err((format!("Nothing is proposed, because {lack}"), fix.into())),
        several => {
            let names = Vec::from_iter(several.iter().map(|it| it.name.as_str())).join(" or ");
            let fix = format!(
                "write `columns` yourself, with the source \"{source}\" for that column; see `walpost docs projections`"
            );
            Err((format!("Which column takes the {source}: {names}?"), fix))
        }
    }
}

fn pair(column: &Column, source: &str) -> String {
    let name = &column.name;
    let key = if is_bare(name) {
        name.clone()
    } else {
        toml_string(name)
    };
    format!("{key} = {}", toml_string(source))
}
