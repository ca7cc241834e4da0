//! A mapping for a table of no known library, guessed from the names, types and contents of its columns.

use std::fmt::Write as _;

use super::{
    GUESSED, Table, kept,
    order::{self, Candidates},
    plain,
    rabbitmq::is_routing_key,
    refute::Refuted,
    topic,
};
use crate::{
    base::toml_string::toml_string,
    config::Outbox,
    core::record::{
        column_types::Form,
        mapping::{Preset, Role},
    },
    postgres::{admin::catalogue::Described, client::quote},
};

/// Names of a column that the application fills with the record's key.
const KEY_NAMES: [&str; 4] = ["partitionkey", "messagekey", "recordkey", "key"];

/// Parts of the names of keys that identify one request, and so order nothing.
const REQUEST_KEYS: [&str; 2] = ["idempoten", "dedup"];

/// Parts of the names of times that a relay or a scheduler sets, which are not the event's.
const OTHER_TIMES: [&str; 14] = [
    "publish", "process", "sent", "deliver", "dispatch", "complet", "updat", "modif", "delet",
    "lock", "expir", "next", "last", "schedul",
];

/// Ends of the names of columns by which a library writes an event once for each of its receivers.
const RECEIVERS: [&str; 4] = ["handler", "listener", "subscriber", "subscription"];

/// The columns that Debezium's event router reads by default.
const ROUTER_COLUMNS: [&str; 5] = ["id", "aggregatetype", "aggregateid", "type", "payload"];

/// Returns a column's name as the lists of this file spell it.
fn spelling(column: &Described) -> String {
    plain(&column.name).replace("identifier", "id")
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
            "eventkey",
            "orderingkey",
            "key",
        ],
        Role::AggregateVersion => &[
            "aggregateversion",
            "entityversion",
            "streamversion",
            "revision",
            "sequencenumber",
            "version",
        ],
        Role::EventType => &[
            "eventtype",
            "eventname",
            "messagetype",
            "recordtype",
            "payloadtype",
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
            "serializedevent",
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
        Role::EventId => matches!(column.form, Form::Text | Form::Integer),
        Role::AggregateId => matches!(column.form, Form::Text | Form::Integer | Form::Bytea),
        Role::AggregateType | Role::EventType => text,
        // A version with a default is that of the format: an aggregate's is counted by the application.
        Role::AggregateVersion => column.form == Form::Integer && !column.has_default,
        Role::SchemaVersion => column.form == Form::Integer,
        Role::Payload => text || matches!(column.form, Form::Json | Form::Bytea),
        Role::Headers => column.form == Form::Json,
        Role::OccurredAt => matches!(column.form, Form::Time | Form::LocalTime | Form::Integer),
    }
}

/// A part of the column's name suggests the role. Few parts suggest the key: a column that ends in
/// `id` may as well be a tenant, a listener or a transaction.
fn is_suggested(role: Role, column: &Described) -> bool {
    let name = spelling(column);
    let ends = |ends: &[&str]| ends.iter().any(|end| name.ends_with(end));
    let is_headers = ends(&["metadata", "headers", "metadatajson", "headersjson"]);
    match role {
        Role::Payload => {
            !is_headers && ends(&["payload", "body", "data", "content", "json", "base64"])
        }
        Role::Headers => is_headers,
        // One that is not unique refers to another event, such as the cause.
        Role::EventId => column.is_unique && ends(&["eventid", "messageid", "uuid", "guid"]),
        Role::AggregateId => ends(&[
            "aggregateid",
            "aggregateuuid",
            "aggregatekey",
            "aggregaterootid",
            "partitionkey",
            "messagekey",
            "eventkey",
            "kafkakey",
        ]),
        Role::OccurredAt => {
            let parts = ["occur", "creat", "insert", "added", "enqueue"];
            parts.iter().any(|part| name.contains(part))
        }
        _ => false,
    }
}

/// Columns that have no telling name, by what else is known of them.
fn is_likely(role: Role, column: &Described) -> bool {
    match role {
        Role::EventId => column.is_unique,
        Role::AggregateId => {
            let name = plain(&column.name);
            let is_of_request = REQUEST_KEYS.iter().any(|part| name.contains(part));
            name.ends_with("key") && !column.is_unique && !is_of_request
        }
        Role::Payload => matches!(column.form, Form::Json | Form::Bytea),
        Role::OccurredAt => {
            let name = plain(&column.name);
            !OTHER_TIMES.iter().any(|part| name.contains(part))
        }
        _ => false,
    }
}

/// A time without a zone can be this many seconds ahead of UTC, and a clock a little.
const ZONE_AHEAD: f64 = 14.0 * 3600.0;
const CLOCK_AHEAD: f64 = 300.0;

/// What the sampled rows say about a column in a role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// They fit, or there are none.
    Fits,
    /// Some of them have no id, or no key.
    Partial,
    /// The key is the same in all of them.
    Constant,
    /// None has a value, but later rows may.
    Unfilled,
    /// Their records would be wrong.
    Against,
}

fn evidence(role: Role, column: &Described, table: &Table) -> Evidence {
    if table.is_refuted(&Refuted::Role(role, column.name.clone())) {
        return Evidence::Against;
    }
    let contents = table.contents.get(&column.name);
    // Only its values tell `created_at` in milliseconds from one in seconds, or from `created_by`.
    let is_number_as_time = role == Role::OccurredAt && column.form == Form::Integer;
    if is_number_as_time && !contents.is_some_and(|it| it.is_past_millis) {
        return Evidence::Against;
    }
    let Some(contents) = contents else {
        return Evidence::Fits;
    };
    let ahead = match column.form {
        Form::LocalTime => ZONE_AHEAD + CLOCK_AHEAD,
        _ => CLOCK_AHEAD,
    };
    let is_unfilled = contents.values == 0 || contents.is_blank;
    match role {
        Role::EventId if is_unfilled => Evidence::Against,
        // Consumers would drop events as duplicates. Long texts of a unique column only begin alike.
        Role::EventId if contents.has_repeats && !column.is_unique => Evidence::Against,
        Role::AggregateId if contents.is_blank => Evidence::Against,
        Role::AggregateId if contents.values == 1 => Evidence::Constant,
        // A format does not change with each event.
        Role::SchemaVersion if contents.values > 3 && !contents.has_repeats => Evidence::Against,
        Role::OccurredAt if contents.seconds_ahead > ahead => Evidence::Against,
        _ if is_unfilled => Evidence::Unfilled,
        Role::EventId | Role::AggregateId if contents.has_gaps => Evidence::Partial,
        _ => Evidence::Fits,
    }
}

/// The columns by role, each used once.
struct Guess<'a> {
    table: &'a Table,
    roles: [Option<&'a str>; Role::ALL.len()],
    /// By role: the column is not the one that the configuration names, or it may have been missed.
    is_guessed: [bool; Role::ALL.len()],
}

impl<'a> Guess<'a> {
    fn new(outbox: &'a Outbox, table: &'a Table) -> Guess<'a> {
        let mut guess = Guess {
            table,
            roles: Default::default(),
            is_guessed: Default::default(),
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
            guess.roles[role as usize] = written.as_deref().filter(|name| table.has(name));
        }
        // A column that only has the default's name may be unfit for its role.
        for role in Role::ALL {
            let column = table.columns.iter().find(|c| c.name == role.name());
            let is_unfit = |column: &Described| match role {
                // A time in the future is replaced, and the column may still be the event's.
                Role::OccurredAt => table.is_refuted(&Refuted::Role(role, column.name.clone())),
                _ => evidence(role, column, table) == Evidence::Against,
            };
            if column.is_some_and(is_unfit) {
                guess.roles[role as usize].take_if(|name| *name == role.name());
            }
        }
        let wanted = Role::ALL.into_iter().zip(written);
        let wanted: Vec<_> = wanted
            .filter_map(|(role, written)| written.is_some().then_some(role))
            .collect();
        // Of equally good columns the first one wins, which has the surest name.
        let weigh = |role: Role| move |column: &&Described| evidence(role, column, table);
        for &role in &wanted {
            guess.fill(role, |guess| {
                let named = names(role).iter().flat_map(|name| {
                    guess
                        .free(role)
                        .filter(move |column| spelling(column) == **name)
                });
                // A column whose name only suggests the role wins by its rows alone.
                let mut named = named.peekable();
                named.peek()?;
                let suggested = guess.free(role).filter(|column| is_suggested(role, column));
                named.chain(suggested).min_by_key(weigh(role))
            });
        }
        for &role in &wanted {
            guess.fill(role, |guess| {
                let suggested = guess.free(role).filter(|column| is_suggested(role, column));
                suggested.min_by_key(weigh(role))
            });
        }
        for role in &wanted {
            guess.fill(*role, |guess| {
                let mut likely = guess.free(*role).filter(|column| is_likely(*role, column));
                // Several are none: it would be a matter of luck.
                likely.next().filter(|_| likely.next().is_none())
            });
        }
        guess.prefer_uuid();
        for role in wanted {
            guess.is_guessed[role as usize] |= guess.may_have_missed(role);
        }
        guess
    }

    /// Returns whether a role has no column, although an unexplained one has a suitable type.
    fn may_have_missed(&self, role: Role) -> bool {
        let topic = topic::topic_columns(&self.table.columns).next();
        let is_unexplained = |column: &Described| {
            topic != Some(&column.name) && (role == Role::EventId || !column.rises)
        };
        self.roles[role as usize].is_none() && self.free(role).any(is_unexplained)
    }

    /// Replaces a row's number as the event id by a unique uuid, which the application made for that purpose.
    fn prefer_uuid(&mut self) {
        let id = Role::EventId as usize;
        let is_number = |c: &Described| c.form == Form::Integer && self.roles[id] == Some(&c.name);
        let uuids = self
            .free(Role::EventId)
            .filter(|c| c.is_uuid && c.is_unique);
        if let [uuid] = uuids.collect::<Vec<_>>()[..]
            && self.is_guessed[id]
            && self.table.columns.iter().any(is_number)
        {
            self.roles[id] = Some(&uuid.name);
        }
    }

    /// Returns a column that all sampled rows fill with their key, beside the aggregate's id. A
    /// unique one identifies a request, and would order nothing.
    fn filled_key(&self) -> Option<&'a Described> {
        let role = Role::AggregateId;
        let aggregate_id = self.roles[role as usize]?;
        let is_chosen = !self.is_guessed[role as usize] && aggregate_id != role.name();
        if is_chosen || plain(aggregate_id).ends_with("key") {
            return None;
        }
        let is_filled = |column: &Described| {
            self.table.contents.contains_key(&column.name)
                && evidence(role, column, self.table) == Evidence::Fits
        };
        KEY_NAMES.iter().find_map(|name| {
            self.free(role)
                .find(|column| spelling(column) == *name && !column.is_unique && is_filled(column))
        })
    }

    /// Returns the path of a key in a JSON column that has no role. A field `key` counts only here, because in a
    /// payload it can mean anything.
    fn key_in_unused_column(&self) -> Option<String> {
        self.free(Role::Headers).find_map(|column| {
            let key = format!("{}->key", column.name);
            let named = self.table.key_inside(&column.name);
            named.or_else(|| self.table.holds(&key).then_some(key))
        })
    }

    fn fill(&mut self, role: Role, find: impl Fn(&Self) -> Option<&'a Described>) {
        if self.roles[role as usize].is_none() {
            self.roles[role as usize] = find(self).map(|column| column.name.as_str());
            self.is_guessed[role as usize] = self.roles[role as usize].is_some();
        }
    }

    fn free(&self, role: Role) -> impl Iterator<Item = &'a Described> {
        let columns = self.table.columns.iter();
        // As the record's key, a routing key would send all events of a type one by one.
        let columns = columns.filter(move |c| !(self.table.is_for_rabbitmq && is_routing_key(c)));
        let columns = columns.filter(move |c| evidence(role, c, self.table) != Evidence::Against);
        columns.filter(move |c| suits(role, c) && !self.roles.contains(&Some(&c.name)))
    }
}

/// Returns the lines below `[[outbox]]`; `None` if the table holds no events.
pub fn block(outbox: &Outbox, table: &Table) -> Option<String> {
    let guess = Guess::new(outbox, table);
    let (columns, column_of) = (&table.columns, |role: Role| guess.roles[role as usize]);
    column_of(Role::Payload).or(column_of(Role::EventType))?;
    let kept = kept(outbox, table);
    let is_kept = |start: &str| kept.lines().any(|line| line.starts_with(start));
    let mut toml = format!(
        "table = {}\n{kept}",
        toml_string(&quote::table(&outbox.table))
    );
    if !is_kept("topic =") {
        toml += &topic::lines(&outbox.table, table, column_of(Role::AggregateType));
    }
    if let Some(column) = guess.filled_key().filter(|_| !is_kept("key =")) {
        let _ = writeln!(toml, "key = {}{GUESSED}", toml_string(&column.name));
    }
    let mut has_key = is_kept("key =") || column_of(Role::AggregateId).is_some();
    let mut objects = [Role::Headers, Role::Payload]
        .into_iter()
        .filter_map(column_of);
    let inside = objects.find_map(|column| table.key_inside(column));
    if !has_key && let Some(key) = inside.or_else(|| guess.key_in_unused_column()) {
        let _ = writeln!(toml, "key = {}{GUESSED}", toml_string(&key));
        has_key = true;
    }
    let candidates = Candidates {
        event_id: column_of(Role::EventId),
        occurred_at: column_of(Role::OccurredAt),
    };
    toml += &order::lines(&outbox.order_by, table, &candidates);
    let is_base64 = column_of(Role::Payload).is_some_and(|name| plain(name).ends_with("base64"));
    if is_base64 && !table.is_refuted(&Refuted::Base64) {
        let _ = writeln!(toml, "decode_base64 = true{GUESSED}");
    }
    if column_of(Role::Payload).is_none() {
        let why = "no column was found for the payload, so records have none";
        let _ = writeln!(toml, "format = \"envelope\"{GUESSED}: {why}");
    }
    toml += &tracing(outbox, columns);
    toml += &advice(outbox, table);
    toml += "[outbox.columns]\n";
    for role in Role::ALL {
        let column = column_of(role).map_or("false".into(), toml_string);
        let mark = if guess.is_guessed[role as usize] {
            GUESSED
        } else {
            ""
        };
        let _ = writeln!(toml, "{} = {column}{mark}", role.name());
    }
    for refuted in &table.refuted {
        let _ = writeln!(toml, "# {}", refuted.reason());
    }
    if !has_key {
        toml += "# aggregate_id is the record's key: without it events have no order\n";
        if let Some(column) = column_of(Role::Payload).filter(|name| table.holds(name)) {
            let column = column.escape_debug();
            let _ = writeln!(toml, "# it can be inside JSON: \"{column}->FIELD\"");
        }
    }
    Some(toml)
}

/// Returns the lines that turn columns with a trace context into headers.
fn tracing(outbox: &Outbox, columns: &[Described]) -> String {
    let named = |name: &str| {
        let mut texts = columns.iter().filter(|column| column.form == Form::Text);
        let column = texts.find(|column| plain(&column.name) == name)?;
        Some(toml_string(&column.name))
    };
    let mut toml = String::new();
    if let Some(column) = named("tracingspancontext").filter(|_| outbox.tracing_column.is_empty()) {
        let _ = writeln!(toml, "tracing_column = {column}{GUESSED}");
    }
    let headers = ["traceparent", "tracestate"]
        .into_iter()
        .filter_map(|name| {
            let column = named(name)?;
            Some(format!(
                "{{ column = {column}, placement = \"header\", as = \"{name}\" }}"
            ))
        });
    let headers: Vec<_> = headers.collect();
    if !headers.is_empty() && outbox.additional.is_empty() {
        let _ = writeln!(toml, "additional = [{}]{GUESSED}", headers.join(", "));
    }
    toml
}

/// Returns comments on the choices that only the user can make.
fn advice(outbox: &Outbox, table: &Table) -> String {
    let mut toml = String::new();
    let is_receiver = |column: &&Described| {
        let name = spelling(column);
        let ends = ["id", "name", "type"].into_iter();
        let stem = ends.filter_map(|end| name.strip_suffix(end)).next();
        RECEIVERS
            .iter()
            .any(|end| stem.unwrap_or(&name).ends_with(end))
    };
    let receiver = table.columns.iter().find(is_receiver);
    if let Some(column) = receiver.filter(|_| outbox.condition.is_empty()) {
        let name = column.name.escape_debug();
        let _ = writeln!(
            toml,
            "# if an event has a row for each {name}, select one with `where`, or it is published once for each"
        );
    }
    if outbox.preset != Preset::Debezium && ROUTER_COLUMNS.iter().all(|it| table.has_column(it)) {
        toml += "# this is the table of Debezium's router: for its records, with header id, add preset = \"debezium\", or see `walpost docs move`\n";
    }
    toml
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            tests::{line_of, table_of, written},
            unsent::annotate,
        },
        *,
    };
    use crate::postgres::outbox::contents::Contents;

    fn proposed(outbox: &str, columns: &str) -> String {
        proposed_for(outbox, &table_of(columns, &[]))
    }

    fn proposed_for(outbox: &str, table: &Table) -> String {
        let outbox = written(outbox);
        let Some(block) = block(&outbox, table) else {
            return String::new();
        };
        annotate(&block, &table.mapping(&block).unwrap(), &outbox, table)
    }

    #[test]
    fn rows_outweigh_names() {
        let columns = "id int serial unique, identifier uuid unique, partition_key text, message_key text, key text, \
                       payload text, body text, due timestamptz";
        let mut table = table_of(columns, &[]);
        for (name, values, is_blank, seconds_ahead) in [
            ("partition_key", 1, true, 0.0),
            ("message_key", 1, false, 0.0),
            ("key", 2, false, 0.0),
            ("payload", 0, false, 0.0),
            ("due", 1, false, 3600.0),
        ] {
            let contents = Contents {
                values,
                is_blank,
                seconds_ahead,
                ..Contents::default()
            };
            table.contents.insert(name.into(), contents);
        }
        let text = proposed_for("table = 'e'\ncolumns.payload = 'other'", &table);
        for part in [
            "event_id = \"identifier\"",
            "aggregate_id = \"key\"",
            "payload = \"body\"",
            "occurred_at = false",
            "not sent: partition_key, message_key, payload, due.",
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
    }

    #[test]
    fn a_tables_columns_tell_what_they_are_for() {
        let events = "id int serial unique, uid uuid unique default, entity text, entity_id text, name text, body jsonb, meta jsonb, \
                      created_at timestamptz default, published_at timestamptz";
        insta::assert_snapshot!(proposed("table = \"shop.domain_events\"", events), @r#"
        table = "shop.domain_events"
        topic = "outbox.event.{entity}"  # guessed
        order_by = "id"  # guessed
        # columns without a role are not sent: published_at. The next line would send them as headers
        # additional = [{ column = "published_at", placement = "header" }]
        [outbox.columns]
        event_id = "uid"  # guessed
        aggregate_type = "entity"  # guessed
        aggregate_id = "entity_id"  # guessed
        aggregate_version = false
        event_type = "name"  # guessed
        schema_version = false
        payload = "body"  # guessed
        headers = "meta"  # guessed
        occurred_at = "created_at"  # guessed
        "#);
        let sales = "no int serial unique, uid uuid default, kind text, customer int, version int default, doc jsonb, at timestamptz default";
        insta::assert_snapshot!(proposed("table = \"sales.events\"\ntopic = \"{aggregate_type}\"", sales), @r#"
        table = "sales.events"
        topic = "sales.events"  # guessed
        order_by = "no"  # guessed
        # columns without a role are not sent: customer. The next line would send them as headers
        # additional = [{ column = "customer", placement = "header" }]
        [outbox.columns]
        event_id = "uid"  # guessed
        aggregate_type = false
        aggregate_id = false  # guessed
        aggregate_version = false  # guessed
        event_type = "kind"  # guessed
        schema_version = "version"  # guessed
        payload = "doc"  # guessed
        headers = false
        occurred_at = "at"  # guessed
        # aggregate_id is the record's key: without it events have no order
        "#);
        let relay =
            "id uuid unique default, topic text, key text, value bytea, at timestamptz default";
        insta::assert_snapshot!(proposed("table = \"public.relay\"\ncolumns.headers = false", relay), @r#"
        table = "public.relay"
        topic = "{topic}"  # guessed
        order_by = "at"  # guessed
        [outbox.columns]
        event_id = "id"  # guessed
        aggregate_type = false
        aggregate_id = "key"  # guessed
        aggregate_version = false
        event_type = false
        schema_version = false
        payload = "value"  # guessed
        headers = false
        occurred_at = "at"  # guessed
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
            text.contains("\n# columns without a role are not sent: theme, theme_no, what.")
                && text.contains("\n# aggregate_id is the record's key"),
            "{text}"
        );
    }

    #[test]
    fn ids_keys_traces_and_receivers_are_found_or_named() {
        for (columns, parts) in [
            (
                "event_identifier text unique, aggregate_identifier text, payload bytea",
                &[
                    "event_id = \"event_identifier\"",
                    "aggregate_id = \"aggregate_identifier\"",
                ][..],
            ),
            (
                "cause_event_id text, outbox_event_id text unique, n int unique, event_key text, payload jsonb",
                &[
                    "event_id = \"outbox_event_id\"",
                    "aggregate_id = \"event_key\"",
                ],
            ),
            (
                "id text unique, payload text, handler_id text",
                &["a row for each handler_id, select one with `where`"],
            ),
            (
                "id uuid, aggregatetype text, aggregateid text, type text, payload text, tracingspancontext text",
                &[
                    "preset = \"debezium\"",
                    "\ntracing_column = \"tracingspancontext\"",
                ],
            ),
            (
                "body text, TraceParent text",
                &["{ column = \"TraceParent\", placement = \"header\", as = \"traceparent\" }"],
            ),
        ] {
            let text = proposed("table = \"public.events\"", columns);
            assert!(parts.iter().all(|part| text.contains(part)), "{text}");
        }
    }

    #[test]
    fn the_only_key_is_found_by_its_type_or_the_end_of_its_name() {
        for (columns, key) in [
            ("message_key bytea", "\"message_key\""),
            (
                "destination_key text, request_key text unique",
                "\"destination_key\"",
            ),
            ("destination_key text, tenant_key text", "false"),
            ("idempotency_key text", "false"),
        ] {
            let text = proposed(
                "table = 'e'",
                &format!("id int serial unique, body jsonb, {columns}"),
            );
            assert!(text.contains(&format!("\naggregate_id = {key}")), "{text}");
        }
    }

    #[test]
    fn springs_header_gives_the_key() {
        let row = [("headers", r#"{"kafka_messageKey": "7"}"#)];
        let text = proposed_for(
            "table = 'e'",
            &table_of("headers text, payload bytea", &row),
        );
        assert!(
            text.contains("\nkey = \"headers->kafka_messageKey\""),
            "{text}"
        );
    }

    #[test]
    fn no_arbitrary_id_becomes_the_key() {
        let columns = "n int serial unique, tenant_id text, kind text, payload jsonb";
        let text = proposed("table = \"public.events\"", columns);
        assert!(
            text.contains("\naggregate_id = false  # guessed\n"),
            "{text}"
        );
        assert!(
            text.contains("# columns without a role are not sent: tenant_id."),
            "{text}"
        );
    }

    #[test]
    fn payload_time_and_key_are_found_by_parts_of_names_and_by_rows() {
        let outbox = "table = \"public.events\"";
        let columns =
            "msg_metadata jsonb, msg_data jsonb, sent_at timestamptz default, raised timestamptz";
        let text = proposed(outbox, columns);
        for line in [
            "payload = \"msg_data\"  # guessed",
            "headers = \"msg_metadata\"  # guessed",
            "occurred_at = \"raised\"  # guessed",
            "order_by = \"raised\"  # guessed",
        ] {
            assert!(text.lines().any(|known| known == line), "{line} in\n{text}");
        }
        let row = [("blob", r#"{"userId": 1, "aggregateId": 2}"#)];
        let table = table_of("what text, blob text", &row);
        let text = block(&written(outbox), &table).unwrap();
        assert!(text.contains("\npayload = \"blob\"  # guessed\n"), "{text}");
        assert!(
            text.contains("\nkey = \"blob->aggregateId\"  # guessed\n"),
            "{text}"
        );
    }

    #[test]
    fn a_field_named_key_is_the_key_only_outside_the_payload() {
        let columns = "id uuid, payload jsonb, headers jsonb, target jsonb";
        let row = [("payload", r#"{"key": 1}"#), ("target", r#"{"key": 1}"#)];
        assert_eq!(
            line_of("key", "table = 'e'", &table_of(columns, &row)),
            "key = \"target->key\"  # guessed"
        );
    }
}
