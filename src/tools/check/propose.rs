//! A mapping for a table that the configuration doesn't fit: a library's recipe, or a guess from its
//! columns. Also the table that was meant by a name that doesn't exist.

mod content_type;
mod example;
mod guess;
mod library;
mod order;
mod rabbitmq;
mod refute;
mod topic;
mod unsent;

use std::{collections::BTreeMap, sync::Arc};

use serde_json::Value;

pub use self::library::MarkingKeys;
use self::{rabbitmq::RouteProposal, refute::Refuted};
use super::within;
use crate::{
    base::{table_name::TableName, toml_string::toml_string},
    config::{self, Config, Outbox},
    core::record::{
        column_types::Form,
        mapping::{Mapping, Preset},
        path::column_of,
        topic_template::{Template, is_of_topic},
    },
    os::env::Setting,
    postgres::{
        admin::catalogue::{self, Described, Objects},
        client::{conninfo::ConnInfo, quote},
        outbox::{
            contents::{self, Contents},
            reader::Reader,
        },
    },
};

/// Ends a line that the user has to review.
const GUESSED: &str = "  # guessed";

/// Stands in place of the example of a record.
const UNTRIED: &str = "\n# no row was read, so this mapping was not tried on one";

/// Names of JSON fields that hold a record's key, the surest first, as `plain` writes them.
const KEY_FIELDS: [&str; 7] = [
    "kafkamessagekey",
    "partitionkey",
    "messagekey",
    "aggregateid",
    "entityid",
    "streamid",
    "partition",
];

/// This many tables are named as what may have been meant.
const MOST_MEANT: usize = 3;

/// The tables whose names are most like the one that doesn't exist; the same name in another schema
/// comes first.
pub fn meant(wanted: &TableName, tables: &[TableName]) -> Vec<String> {
    let wanted = wanted.name.to_lowercase();
    let alike = |table: &TableName| strsim::jaro_winkler(&wanted, &table.name.to_lowercase());
    let mut alike: Vec<_> = tables.iter().map(|table| (alike(table), table)).collect();
    alike.retain(|(likeness, _)| *likeness > 0.85);
    alike.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    // A table of just that name is meant, and no other.
    let exact = alike
        .iter()
        .filter(|(likeness, _)| *likeness >= 1.0)
        .count();
    alike.truncate(if exact > 0 { exact } else { MOST_MEANT });
    alike.iter().map(|(_, table)| quote::table(table)).collect()
}

pub struct Proposal {
    /// A sentence, then the `[[outbox]]` to paste, and any keys of `[rabbitmq]`.
    pub fix: String,
    pub mapping: Arc<Mapping>,
    pub has_rows: bool,
    /// It has another exchange or routing key than the configuration.
    pub changes_route: bool,
}

/// Empties the `topic` and the `order_by` of the outbox at `index` unless a file or a variable sets them.
///
/// A proposal keeps the user's choices, and a default is none. The text cannot tell them apart,
/// because a user may have written the default's.
pub fn without_defaults(outbox: &Outbox, index: usize, settings: &[Setting]) -> Outbox {
    let mut written = outbox.clone();
    for (key, value) in [
        ("topic", &mut written.topic),
        ("order_by", &mut written.order_by),
    ] {
        let key = format!("outbox.{index}.{key}");
        let setting = settings.iter().find(|setting| setting.key == key);
        // An empty `topic` selects the default too.
        if setting.is_none_or(|setting| setting.value.as_deref() == Some("\"\"")) {
            value.clear();
        }
    }
    written
}

/// Proposes the `[[outbox]]` of the table that `reader` describes; `None` if no good one is found.
/// `outbox` comes from [`without_defaults`].
pub async fn propose(
    config: &Config,
    info: &ConnInfo,
    outbox: &Outbox,
    reader: &Reader,
    may_read: bool,
) -> Option<Proposal> {
    let columns = within(catalogue::columns(reader.client(), &outbox.table)).await;
    let columns = columns.ok()?;
    let mut table = Table::new(columns, Objects::new(), BTreeMap::new());
    if may_read {
        table = Table::sample(reader, table.columns).await;
    }
    table.is_for_rabbitmq = config.rabbitmq.is_some();
    let (source, mut block) = match library::recognise(&table) {
        Some(recipe) => {
            // A condition that selects none of the application's rows would silently publish nothing.
            let mut separates = false;
            if let Some(condition) = recipe.condition().filter(|_| may_read) {
                let read = catalogue::separates_rows(reader, condition);
                separates = within(read).await.unwrap_or_default();
            }
            let source = format!("the recipe for {}", recipe.library);
            (source, recipe.block(outbox, &table, separates))
        }
        None => {
            if may_read {
                refute::try_guesses(info, outbox, &mut table).await;
            }
            (
                "made from the columns".into(),
                guess::block(outbox, &table)?,
            )
        }
    };
    let mapping = table.mapping(&block)?;
    let route = RouteProposal::new(config, outbox, &table, &mapping.additional);
    if let Some(route) = &route {
        block = route.amend(&block);
        if may_read {
            block = content_type::amend(info, outbox, &table, block).await;
        }
    }
    // The user's columns for an envelope need the user's `format`, which is not in the block.
    let mapping = Arc::new(table.mapping(&block).unwrap_or(mapping));
    let block = unsent::annotate(&block, &mapping, outbox, &table);
    let mut example = None;
    if may_read {
        let read = example::example(info, &mapping);
        example = within(read).await.unwrap_or_default();
    }
    Some(Proposal {
        has_rows: example.is_some(),
        changes_route: route.as_ref().is_some_and(RouteProposal::changes_route),
        fix: format!(
            "replace its `[[outbox]]` with this ({source}: review the lines marked as guessed, and keep your other settings):\n[[outbox]]\n{}{}{}",
            block.trim_end(),
            example.as_deref().unwrap_or(UNTRIED),
            route.map(|route| route.section()).unwrap_or_default()
        ),
        mapping,
    })
}

/// Returns the fix for a table whose mapping fits, but whose own route `[rabbitmq]` does not use.
pub async fn propose_route(
    config: &Config,
    outbox: &Outbox,
    reader: &Reader,
    may_read: bool,
) -> Option<String> {
    config.rabbitmq.as_ref()?;
    let columns = within(catalogue::columns(reader.client(), &outbox.table)).await;
    let table = Table::new(columns.ok()?, Objects::new(), BTreeMap::new());
    let propose = |table: &Table| {
        RouteProposal::new(config, outbox, table, &[]).filter(RouteProposal::changes_route)
    };
    // Most tables have no such column, and their rows need not be read.
    let mut route = propose(&table)?;
    if may_read {
        route = propose(&Table::sample(reader, table.columns).await)?;
    }
    Some(format!(
        "set `additional` in its `[[outbox]]`, and review the lines marked as guessed:\n{}{}",
        route.additional(),
        route.section().trim_start()
    ))
}

/// Returns an unmapped column that is named like the topic, and the line that would use it, if the
/// user has chosen no topic. `outbox` comes from [`without_defaults`].
pub async fn propose_topic(
    outbox: &Outbox,
    reader: &Reader,
    may_read: bool,
) -> Option<(String, String)> {
    if !outbox.topic.is_empty() || !outbox.topic_column.is_empty() {
        return None;
    }
    // Only a hint, so a failure to read the columns is not reported.
    let columns = within(catalogue::columns(reader.client(), &outbox.table)).await;
    let (columns, mapping) = (columns.ok()?, &reader.shape().mapping);
    let is_unmapped = |column: &&str| mapping.all_columns().all(|mapped| mapped != *column);
    let column = topic::topic_columns(&columns).find(is_unmapped)?;
    if may_read
        && within(contents::mostly_lacks_topic_names(reader, column))
            .await
            .unwrap_or_default()
    {
        return None;
    }
    Some((column.to_owned(), topic::line_for_column(column)))
}

/// Returns keys `unsent` and `mark_sent` from the recipe of the library that has these columns.
pub fn marking_recipe(columns: &[Described]) -> Option<MarkingKeys> {
    let table = Table::new(columns.to_vec(), Objects::new(), BTreeMap::new());
    library::recognise(&table)?.marking_keys(&table)
}

/// What a proposal is made from.
struct Table {
    columns: Vec<Described>,
    objects: Objects,
    /// By column; empty if no row was read.
    contents: BTreeMap<String, Contents>,
    /// Earlier guesses that the sampled rows contradict.
    refuted: Vec<Refuted>,
    is_for_rabbitmq: bool,
}

impl Table {
    /// A text column that holds JSON objects counts as JSON.
    fn new(
        mut columns: Vec<Described>,
        objects: Objects,
        contents: BTreeMap<String, Contents>,
    ) -> Table {
        for column in &mut columns {
            if objects.contains_key(&column.name) {
                column.form = Form::Json;
            }
        }
        Table {
            columns,
            objects,
            contents,
            refuted: Vec::new(),
            is_for_rabbitmq: false,
        }
    }

    /// Rows only improve a proposal, so a failure to read them is not reported.
    async fn sample(reader: &Reader, columns: Vec<Described>) -> Table {
        let objects = within(catalogue::json_objects(reader, &columns)).await;
        let forms = columns.iter().map(|column| (&*column.name, column.form));
        let contents = within(contents::sample(reader, forms)).await;
        Table::new(
            columns,
            objects.unwrap_or_default(),
            contents.unwrap_or_default(),
        )
    }

    /// Returns whether a sampled row has no value in this column or path.
    fn has_gaps(&self, name: &str) -> bool {
        let column = self.column_of(name);
        self.contents.get(column).is_some_and(|it| it.has_gaps)
            || self.values(name).count() < self.values(column).count()
    }

    fn is_refuted(&self, guess: &Refuted) -> bool {
        self.refuted.contains(guess)
    }

    fn has_column(&self, name: &str) -> bool {
        self.columns.iter().any(|column| column.name == name)
    }

    /// Returns the column that a name or a path reads.
    fn column_of<'a>(&self, name: &'a str) -> &'a str {
        column_of(name, |column| self.has_column(column))
    }

    fn has(&self, name: &str) -> bool {
        self.has_column(self.column_of(name))
    }

    /// The values that the sampled rows have at a path.
    fn values<'a>(&'a self, path: &'a str) -> impl Iterator<Item = &'a Value> {
        let mut steps = path.split("->");
        let objects = steps.next().and_then(|column| self.objects.get(column));
        let inside = move |object: &'a Value| steps.clone().try_fold(object, Value::get);
        objects.into_iter().flatten().filter_map(inside)
    }

    fn holds(&self, path: &str) -> bool {
        self.values(path).next().is_some()
    }

    /// Returns the path of a field that is named like a key, in the object at `path`.
    fn key_inside(&self, path: &str) -> Option<String> {
        KEY_FIELDS.iter().find_map(|wanted| {
            let objects = self.values(path).filter_map(Value::as_object);
            let mut fields = objects.flat_map(|object| object.keys());
            let field = fields.find(|field| plain(field) == *wanted)?;
            Some(format!("{path}->{field}"))
        })
    }

    /// Parses the lines below `[[outbox]]`. Nothing is proposed that would be refused.
    fn mapping(&self, block: &str) -> Option<Mapping> {
        let alone = block.replace("\n[outbox.columns]\n", "\n[columns]\n");
        let mapping = config::mapping(&config::parse(&alone).ok()?, 0).ok()?;
        let fits = mapping.columns().all(|name| self.has(name)) && mapping.route.flaw().is_none();
        fits.then_some(mapping)
    }
}

/// Returns the lines of the user's own choices that fit the table: preset, topic, key, `where` and `delayed`.
fn kept(outbox: &Outbox, table: &Table) -> String {
    let mut values = Vec::new();
    if outbox.preset == Preset::Debezium {
        values.push(("preset", "debezium"));
    }
    let topic = match outbox.topic_column.as_str() {
        "" => outbox.topic.clone(),
        column => format!("{{{column}}}"),
    };
    let mut listed = Vec::new();
    if Template::parse(&topic).is_ok_and(|topic| topic.columns().all(|name| table.has(name))) {
        values.push(("topic", &topic));
        values.push(("topic_regex", &outbox.topic_regex));
        values.push(("topic_replacement", &outbox.topic_replacement));
        let entry = |(name, topic): (&String, &String)| {
            format!("{} = {}", toml_string(name), toml_string(topic))
        };
        listed.extend(outbox.topics.iter().map(entry));
    }
    if outbox.columns.aggregate_id.as_ref() != Some(&outbox.key) && table.has(&outbox.key) {
        values.push(("key", &outbox.key));
    }
    values.push(("where", &outbox.condition));
    let delayed = outbox.delayed.as_ref().map(quote::table);
    values.push(("delayed", delayed.as_deref().unwrap_or_default()));
    values.retain(|(_, value)| !value.is_empty());
    let line = |(key, value): (&str, &str)| format!("{key} = {}\n", toml_string(value));
    let mut lines: String = values.into_iter().map(line).collect();
    if !listed.is_empty() {
        lines += &format!("topics = {{ {} }}\n", listed.join(", "));
    }
    lines
}

/// Removes the differences between `MessageId`, `message_id` and `message-id`.
pub(super) fn plain(name: &str) -> String {
    name.to_lowercase().replace(['_', '-'], "")
}

/// A topic for all rows of the table.
fn topic_of(table: &TableName) -> String {
    let name = format!("{}.{}", table.schema, table.name);
    let legal = |c: char| u8::try_from(c).is_ok_and(is_of_topic);
    name.replace(|c| !legal(c), "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str) -> TableName {
        let (schema, name) = name.split_once('.').unwrap();
        TableName {
            schema: schema.into(),
            name: name.into(),
        }
    }

    /// `name type`, then `serial`, `pooled`, `unique`, `default` and `v7` (its default) where they are so.
    /// `row`: the JSON that columns hold.
    pub(super) fn table_of(columns: &str, row: &[(&str, &str)]) -> Table {
        let one = |column: &str| {
            let words: Vec<_> = column.split_whitespace().collect();
            Described {
                name: words[0].into(),
                form: match words[1] {
                    "text" | "uuid" => Form::Text,
                    "int" => Form::Integer,
                    "jsonb" => Form::Json,
                    "bytea" => Form::Bytea,
                    "timestamptz" => Form::Time,
                    other => panic!("{other}"),
                },
                is_uuid: words[1] == "uuid",
                rises: words.contains(&"serial"),
                is_pooled: words.contains(&"pooled"),
                is_unique: words.contains(&"unique"),
                is_nullable: true,
                has_default: words.contains(&"default") || words.contains(&"serial"),
                has_version_7_default: words.contains(&"v7"),
            }
        };
        let object =
            |(column, json): &(&str, &str)| ((*column).to_owned(), vec![json.parse().unwrap()]);
        let columns = columns.split(", ").map(one).collect();
        Table::new(columns, row.iter().map(object).collect(), BTreeMap::new())
    }

    /// Parses the lines below `[[outbox]]`, as a proposal gets them.
    pub(super) fn written(lines: &str) -> Outbox {
        let keys: toml::Table = lines.parse().unwrap();
        let setting = |(key, value): (&String, &toml::Value)| Setting {
            key: format!("outbox.0.{key}"),
            value: value.as_str().map(toml_string),
            from: String::new(),
        };
        let settings: Vec<_> = keys.iter().map(setting).collect();
        without_defaults(&toml::from_str(lines).unwrap(), 0, &settings)
    }

    /// Returns the line of `key` in the guessed mapping.
    pub(super) fn line_of(key: &str, outbox: &str, table: &Table) -> String {
        let block = guess::block(&written(outbox), table).unwrap();
        let start = format!("{key} = ");
        let line = block.lines().find(|line| line.starts_with(&start));
        line.unwrap().to_owned()
    }

    #[test]
    fn a_table_that_was_meant_is_found() {
        let tables = [
            "shop.domain_events",
            "shop.orders",
            "old.domain_event",
            "public.users",
        ]
        .map(table);
        let meant = |name: &str| meant(&table(name), &tables);
        assert_eq!(meant("public.domain_events"), ["shop.domain_events"]);
        assert_eq!(
            meant("shop.domian_events"),
            ["shop.domain_events", "old.domain_event"]
        );
        assert_eq!(meant("shop.outbox"), [""; 0]);
        assert_eq!(meant("shop.\"ORDERS\""), ["shop.orders"]);
    }
}
