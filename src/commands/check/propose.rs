//! A mapping for a table that the configuration doesn't fit, guessed from its columns; and the table
//! that was meant by a name that doesn't exist.

use std::fmt::Write as _;

use crate::{
    config::Outbox,
    core::record::{
        column_types::Form,
        mapping::{Mapping, Preset, Role},
        topic_template::{Template, is_of_topic},
    },
    postgres::{catalogue::Described, quote},
    table_name::TableName,
};

/// This many tables are named as what may have been meant.
const MOST_MEANT: usize = 3;

/// The tables whose names are most like the one that doesn't exist; the same name in another schema
/// comes first.
pub fn meant(wanted: &TableName, tables: &[TableName]) -> Vec<String> {
    let alike = |table: &TableName| strsim::jaro_winkler(&wanted.name, &table.name);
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

/// What columns of each role are called elsewhere, the surest name first, without case and `_`.
fn names(role: Role) -> &'static [&'static str] {
    match role {
        Role::EventId => &[
            "eventid",
            "eventuuid",
            "messageid",
            "uuid",
            "uid",
            "guid",
            "id",
        ],
        Role::AggregateType => &[
            "aggregatetype",
            "aggregate",
            "entitytype",
            "entity",
            "resourcetype",
            "resource",
            "objecttype",
            "subjecttype",
            "subject",
            "streamtype",
            "stream",
            "category",
        ],
        Role::AggregateId => &[
            "aggregateid",
            "entityid",
            "resourceid",
            "objectid",
            "subjectid",
            "streamid",
            "partitionkey",
            "messagekey",
            "recordkey",
            "key",
        ],
        Role::AggregateVersion => &[
            "aggregateversion",
            "entityversion",
            "streamversion",
            "revision",
            "version",
        ],
        Role::EventType => &[
            "eventtype",
            "eventname",
            "messagetype",
            "type",
            "kind",
            "name",
            "event",
            "action",
        ],
        Role::SchemaVersion => &[
            "schemaversion",
            "eventversion",
            "payloadversion",
            "formatversion",
            "version",
        ],
        Role::Payload => &[
            "payload",
            "body",
            "data",
            "eventdata",
            "content",
            "message",
            "value",
            "json",
        ],
        Role::Headers => &[
            "headers",
            "header",
            "metadata",
            "meta",
            "attributes",
            "context",
        ],
        Role::OccurredAt => &[
            "occurredat",
            "occurredon",
            "occurred",
            "eventtime",
            "createdat",
            "createdon",
            "created",
            "insertedat",
            "recordedat",
            "timestamp",
            "time",
            "ts",
        ],
    }
}

/// A column of this type can have the role, and each row can be published.
fn suits(role: Role, column: &Described) -> bool {
    let text = column.form == Form::Text && !column.is_uuid;
    match role {
        Role::EventId | Role::AggregateId => matches!(column.form, Form::Text | Form::Integer),
        Role::AggregateType | Role::EventType => text,
        // A version with a default is that of the format: an aggregate's is counted by the application.
        Role::AggregateVersion => column.form == Form::Integer && !column.has_default,
        Role::SchemaVersion => column.form == Form::Integer,
        Role::Payload => text || matches!(column.form, Form::Json | Form::Bytea),
        Role::Headers => column.form == Form::Json,
        Role::OccurredAt => matches!(column.form, Form::Time | Form::LocalTime),
    }
}

/// Columns that have no telling name, by what else is known of them.
fn is_likely(role: Role, column: &Described) -> bool {
    match role {
        Role::EventId => column.is_unique,
        Role::AggregateId => !column.is_unique && column.name.to_lowercase().ends_with("id"),
        Role::Payload => matches!(column.form, Form::Json | Form::Bytea),
        Role::OccurredAt => column.has_default,
        _ => false,
    }
}

/// The columns by role, each used once.
struct Guess<'a> {
    columns: &'a [Described],
    roles: [Option<&'a str>; Role::ALL.len()],
}

impl<'a> Guess<'a> {
    fn new(outbox: &Outbox, columns: &'a [Described]) -> Guess<'a> {
        let mut guess = Guess {
            columns,
            roles: Default::default(),
        };
        let written = &outbox.columns;
        let written = [
            &written.event_id,
            &written.aggregate_type,
            &written.aggregate_id,
            &written.aggregate_version,
            &written.event_type,
            &written.schema_version,
            &written.payload,
            &written.headers,
            &written.occurred_at,
        ];
        // What fits stays, and a role that is switched off stays so.
        for (role, written) in Role::ALL.into_iter().zip(written) {
            let written = written.as_deref();
            guess.roles[role as usize] = columns
                .iter()
                .map(|column| column.name.as_str())
                .find(|name| Some(*name) == written);
        }
        let wanted = Role::ALL.into_iter().zip(written);
        let wanted: Vec<_> = wanted
            .filter_map(|(role, written)| written.is_some().then_some(role))
            .collect();
        for role in &wanted {
            guess.fill(*role, |guess| {
                names(*role).iter().find_map(|name| {
                    guess.free(*role).find(|column| {
                        let plain = column.name.to_lowercase().replace(['_', '-'], "");
                        plain == **name
                    })
                })
            });
        }
        for role in &wanted {
            guess.fill(*role, |guess| {
                let mut likely = guess.free(*role).filter(|column| is_likely(*role, column));
                // Several are none: it would be a matter of luck.
                likely.next().filter(|_| likely.next().is_none())
            });
        }
        guess
    }

    fn fill(&mut self, role: Role, find: impl Fn(&Self) -> Option<&'a Described>) {
        if self.roles[role as usize].is_none() {
            self.roles[role as usize] = find(self).map(|column| column.name.as_str());
        }
    }

    fn free(&self, role: Role) -> impl Iterator<Item = &'a Described> {
        let columns = self.columns.iter();
        columns.filter(move |c| suits(role, c) && !self.roles.contains(&Some(&c.name)))
    }

    fn has(&self, name: &str) -> bool {
        self.columns.iter().any(|column| column.name == name)
    }
}

/// The `[[outbox]]` of this table, ready to be pasted, and what it means; `None` where no good one was
/// found.
pub fn propose(outbox: &Outbox, columns: &[Described]) -> Option<(String, Mapping)> {
    let guess = Guess::new(outbox, columns);
    // A table that has neither holds no events.
    if [Role::EventType, Role::Payload]
        .iter()
        .all(|role| guess.roles[*role as usize].is_none())
    {
        return None;
    }
    let written = match outbox.topic_column.as_str() {
        "" => outbox.topic.clone(),
        column => format!("{{{column}}}"),
    };
    let has_all = |template: Template| template.columns().all(|column| guess.has(column));
    let topic = match guess.roles[Role::AggregateType as usize] {
        _ if Template::parse(&written).is_ok_and(has_all) => written,
        Some(column) => format!("outbox.event.{{{column}}}"),
        None => match columns
            .iter()
            .find(|c| c.name == "topic" && c.form == Form::Text)
        {
            Some(column) => format!("{{{}}}", column.name),
            None => topic_of(&outbox.table),
        },
    };
    let order = columns.iter().find(|column| column.name == outbox.order_by);
    let order = order.or_else(|| columns.iter().find(|c| c.rises && !c.is_pooled));
    let pooled = columns.iter().find(|c| c.is_pooled && order.is_none());
    let order = order.map(|column| column.name.as_str());
    // The time is nearer to the order of writing than numbers from pools are.
    let order = order.or(pooled.and(guess.roles[Role::OccurredAt as usize]));
    let order = order.unwrap_or_default();
    // A JSON string is one of TOML too.
    let text = |value: &str| serde_json::Value::from(value).to_string();
    let mut toml = format!("table = {}\n", text(&quote::table(&outbox.table)));
    if outbox.preset == Preset::Debezium {
        toml += "preset = \"debezium\"\n";
    }
    let _ = write!(
        toml,
        "topic = {}\norder_by = {}\n",
        text(&topic),
        text(order)
    );
    if guess.roles[Role::Payload as usize].is_none() {
        toml += "format = \"envelope\"\n";
    }
    toml += "[outbox.columns]\n";
    for role in Role::ALL {
        let column = guess.roles[role as usize].map_or("false".into(), text);
        let _ = writeln!(toml, "{} = {column}", role.name());
    }
    // Nothing is proposed that would be refused.
    let alone = toml.replace("[outbox.columns]", "[columns]");
    let mapping = Mapping::new(&toml::from_str(&alone).ok()?, 0).ok()?;
    let fits = mapping.columns().all(|column| guess.has(column)) && mapping.route.flaw().is_none();
    if !fits {
        return None;
    }
    let names = columns.iter().map(|column| column.name.as_str());
    let unused =
        names.filter(|name| *name != order && !mapping.columns().any(|used| used == *name));
    // A line break would end the comment.
    let unused: Vec<_> = unused.map(|name| name.escape_debug().to_string()).collect();
    if !unused.is_empty() {
        let _ = writeln!(toml, "# columns without a role: {}", unused.join(", "));
    }
    if let Some(column) = pooled {
        let name = column.name.escape_debug();
        let _ = writeln!(
            toml,
            "# {name} can be order_by if its sequence has CACHE 1 and INCREMENT BY 1"
        );
    }
    if guess.roles[Role::AggregateId as usize].is_none() {
        toml += "# aggregate_id is the record's key: without it events have no order\n";
    }
    Some((format!("[[outbox]]\n{}", toml.trim_end()), mapping))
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

    /// `name type`, then `serial`, `pooled`, `unique` and `default` where they are so.
    fn described(columns: &str) -> Vec<Described> {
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
                has_default: words.contains(&"default") || words.contains(&"serial"),
            }
        };
        columns.split(", ").map(one).collect()
    }

    fn proposed(outbox: &str, columns: &str) -> String {
        let outbox = toml::from_str(outbox).unwrap();
        propose(&outbox, &described(columns)).map_or(String::new(), |(text, _)| text)
    }

    #[test]
    fn a_tables_columns_tell_what_they_are_for() {
        let events = "id int serial unique, uid uuid unique default, entity text, entity_id text, name text, body jsonb, meta jsonb, \
                      created_at timestamptz default, published_at timestamptz";
        insta::assert_snapshot!(proposed("table = \"shop.domain_events\"", events), @r#"
        [[outbox]]
        table = "shop.domain_events"
        topic = "outbox.event.{entity}"
        order_by = "id"
        [outbox.columns]
        event_id = "uid"
        aggregate_type = "entity"
        aggregate_id = "entity_id"
        aggregate_version = false
        event_type = "name"
        schema_version = false
        payload = "body"
        headers = "meta"
        occurred_at = "created_at"
        # columns without a role: published_at
        "#);
        let sales = "no int serial unique, uid uuid default, kind text, customer int, version int default, doc jsonb, at timestamptz default";
        insta::assert_snapshot!(proposed("table = \"sales.events\"\ntopic = \"{aggregate_type}\"", sales), @r#"
        [[outbox]]
        table = "sales.events"
        topic = "sales.events"
        order_by = "no"
        [outbox.columns]
        event_id = "uid"
        aggregate_type = false
        aggregate_id = false
        aggregate_version = false
        event_type = "kind"
        schema_version = "version"
        payload = "doc"
        headers = false
        occurred_at = "at"
        # columns without a role: customer
        # aggregate_id is the record's key: without it events have no order
        "#);
        let relay =
            "id uuid unique default, topic text, key text, value bytea, at timestamptz default";
        insta::assert_snapshot!(proposed("table = \"public.relay\"\ncolumns.headers = false", relay), @r#"
        [[outbox]]
        table = "public.relay"
        topic = "{topic}"
        order_by = ""
        [outbox.columns]
        event_id = "id"
        aggregate_type = false
        aggregate_id = "key"
        aggregate_version = false
        event_type = false
        schema_version = false
        payload = "value"
        headers = false
        occurred_at = "at"
        "#);
    }

    #[test]
    fn what_fits_already_is_kept() {
        let outbox = "table = \"public.outbox\"\ntopic = \"t.{kind}\"\norder_by = \"n\"\ncolumns = { event_id = \"ref\", event_type = false }";
        let text = proposed(
            outbox,
            "n int, id int serial unique, ref text, kind text, payload jsonb",
        );
        for line in [
            "topic = \"t.{kind}\"",
            "order_by = \"n\"",
            "event_id = \"ref\"",
            "event_type = false",
            "payload = \"payload\"",
        ] {
            assert!(text.lines().any(|known| known == line), "{line} in\n{text}");
        }
        let text = proposed("table = 'public.\"T ö\"'", "n int serial, name text");
        assert!(
            text.contains("topic = \"public.T__\"") && text.contains("format = \"envelope\""),
            "{text}"
        );
        assert_eq!(proposed("table = \"public.users\"", "n int serial"), "");
    }

    #[test]
    fn numbers_from_pools_are_not_proposed_as_the_order() {
        let columns = "id int serial pooled unique, payload jsonb, created_at timestamptz default";
        let text = proposed("table = \"public.events\"", columns);
        assert!(text.contains("order_by = \"created_at\""), "{text}");
        assert!(text.contains("# id can be order_by if"), "{text}");
    }

    #[test]
    fn columns_that_are_not_guessed_are_named() {
        let columns =
            "no int serial unique, uid uuid, theme text, theme_no text, what text, body jsonb";
        let text = proposed("table = \"billing.outgoing\"", columns);
        assert!(
            text.contains("\n# columns without a role: theme, theme_no, what\n# aggregate_id is the record's key"),
            "{text}"
        );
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
    }
}
