//! Which tables and log messages the connector captures, and which of them reach a router.

use super::{
    chain::{self, Outcome, Source},
    document::CHANGE_ME,
    keys::{FILL_IN, Keys, is_variable},
    outbox::Outbox,
    patterns,
};

/// Each list by today's name and by that of Debezium 1.
const TABLES: [&str; 2] = ["table.include.list", "table.whitelist"];
const SCHEMAS: [&str; 2] = ["schema.include.list", "schema.whitelist"];
const NOT_TABLES: [&str; 2] = ["table.exclude.list", "table.blacklist"];
const NOT_SCHEMAS: [&str; 2] = ["schema.exclude.list", "schema.blacklist"];

const PREFIXES: &str = "message.prefix.include.list";
const NOT_PREFIXES: &str = "message.prefix.exclude.list";

const NAME_IT: &str = "write each outbox table into it as schema.table, and import again";

struct Table {
    schema: String,
    name: String,
}

impl Table {
    fn dotted(&self) -> String {
        format!("{}.{}", self.schema, self.name)
    }
}

/// Returns at least one outbox.
pub fn outboxes(keys: &mut Keys) -> Vec<Outbox> {
    // The topics of change events matter only to predicates and to names of schemas.
    let prefix = keys
        .get("topic.prefix")
        .or(keys.get("database.server.name"));
    let prefix = patterns::with_variables_named(prefix.as_deref().unwrap_or(CHANGE_ME));
    let list = in_force(TABLES, keys);
    let tables = tables(list, keys);
    let mut outboxes = Vec::new();
    for table in &tables {
        let name = table.dotted();
        match route(&Source::Table(format!("{prefix}.{name}")), keys) {
            Outcome::Routed(mut outbox) => {
                let source = if keys.has(list) { keys.source(list) } else { "the router's predicate".into() };
                outbox.table = (name, source);
                outboxes.push(*outbox);
            }
            Outcome::Dropped => {
                let message = format!("a Filter drops every record of {name}, so it is left out");
                keys.warn("import.table", list, &message, "nothing, unless it is an outbox");
            }
            Outcome::Unrouted => keys.fail(
                "import.table",
                list,
                &format!("no router takes {name}: Debezium publishes its change events, and walpost does not"),
                "keep the connector for such tables, and give walpost a `postgres.slot` and `postgres.publication` of its own",
            ),
        }
    }
    add_messages(&prefix, &mut outboxes, keys);
    if outboxes.is_empty() {
        if tables.is_empty() {
            keys.fail("import.table", list, "names no outbox table", NAME_IT);
        }
        if let Outcome::Routed(mut outbox) = chain::follow(&Source::UnknownTable, keys) {
            outbox.table = (format!("public.{CHANGE_ME}"), format!("{list} names none"));
            outboxes.push(*outbox);
        }
    }
    outboxes
}

/// Follows the source. Transforms of records that no router takes are not judged: they concern no outbox.
fn route(source: &Source, keys: &mut Keys) -> Outcome {
    let mut judged = keys.clone();
    let outcome = chain::follow(source, &mut judged);
    if matches!(outcome, Outcome::Routed(_)) {
        *keys = judged;
    }
    outcome
}

fn in_force([name, old]: [&'static str; 2], keys: &mut Keys) -> &'static str {
    if keys.get(name).is_some() || !keys.has(old) {
        keys.not_needed(old, &format!("{name} takes its place"));
        return name;
    }
    keys.not_needed(name, "it is empty");
    let message =
        format!("is Debezium 1's name of {name}, and is read as that; later versions ignore it");
    keys.warn(
        "import.table",
        old,
        &message,
        "see that the connector publishes no other table",
    );
    old
}

/// Returns the outbox tables that `list` names, or else the routers' predicates.
fn tables(list: &'static str, keys: &mut Keys) -> Vec<Table> {
    let filters = [SCHEMAS, NOT_SCHEMAS, NOT_TABLES].map(|names| in_force(names, keys));
    for name in filters {
        keys.not_needed(name, "each [[outbox]] names its table");
    }
    keys.mapped(list, "the table of [[outbox]]");
    let schemas = keys
        .list(filters[0])
        .into_iter()
        .flat_map(|regex| patterns::names(&regex).unwrap_or(vec!["*".into()]));
    let schemas: Vec<_> = schemas.collect();
    let mut tables = Vec::new();
    let mut unresolved = Vec::new();
    for regex in keys.list(list) {
        if is_variable(&regex) {
            keys.fail("import.variable", list, "has a variable", FILL_IN);
        } else if let Some(found) = resolve(&regex, &schemas, false) {
            tables.extend(found);
        } else {
            unresolved.push(regex);
        }
    }
    if keys.get(list).is_none() || !unresolved.is_empty() {
        let routers = chain::routers(keys);
        let of_router = |router: &String| {
            let pattern = patterns::with_variables_named(&chain::topic_pattern(router, keys)?);
            resolve(&pattern, &schemas, true)
        };
        match routers.iter().map(of_router).collect::<Option<Vec<_>>>() {
            Some(found) => {
                tables.extend(found.into_iter().flatten());
                let message = "may take in other tables than those of the router's predicate; walpost publishes only these";
                keys.warn(
                    "import.table",
                    list,
                    message,
                    "if consumers read the change events of others, keep the connector for them",
                );
            }
            None if unresolved.is_empty() => {}
            None => {
                let message = format!(
                    "only the database knows which tables `{}` matches",
                    unresolved.join(",")
                );
                keys.fail("import.table", list, &message, NAME_IT);
            }
        }
    }
    let mut seen = Vec::new();
    tables.retain(|table| {
        let is_new = !seen.contains(&table.dotted());
        seen.push(table.dotted());
        is_new && is_captured(table, filters, keys)
    });
    leave_out_helpers(&mut tables, list, keys);
    if tables
        .iter()
        .any(|table| table.dotted().contains(char::is_uppercase))
    {
        let message =
            "Debezium matches names in any letter case, and walpost only as they are written";
        keys.warn(
            "import.table",
            list,
            message,
            "if `walpost check` misses the table, correct the case in `table`",
        );
    }
    tables
}

/// Returns the tables of an expression for `schema.table`, or for a topic that ends so.
fn resolve(regex: &str, schemas: &[String], is_topic: bool) -> Option<Vec<Table>> {
    let mut tables = Vec::new();
    for name in patterns::names(regex)? {
        let name = name.replace('"', "");
        let (schema, name) = name.rsplit_once('.')?;
        let schema = if is_topic {
            schema.rsplit('.').next()?
        } else {
            schema
        };
        let own = [schema.to_owned()];
        let schemas = if schema == "*" && !schemas.is_empty() {
            schemas
        } else {
            &own[..]
        };
        for schema in schemas {
            if [schema.as_str(), name]
                .iter()
                .any(|part| part.is_empty() || part.contains(['*', '.']))
            {
                return None;
            }
            tables.push(Table {
                schema: schema.clone(),
                name: name.into(),
            });
        }
    }
    Some(tables)
}

/// Applies the connector's other lists.
fn is_captured(
    table: &Table,
    [schemas, not_schemas, not_tables]: [&str; 3],
    keys: &mut Keys,
) -> bool {
    let dotted = table.dotted();
    for (list, text, excludes) in [
        (schemas, &table.schema, false),
        (not_schemas, &table.schema, true),
        (not_tables, &dotted, true),
    ] {
        let Some(value) = keys.get(list).filter(|value| !is_variable(value)) else {
            continue;
        };
        let regexes: Vec<_> = value.split(',').map(str::trim).collect();
        let regex = patterns::whole(&format!("(?i){}", regexes.join("|")));
        if regex.is_ok_and(|regex| regex.is_match(text) == excludes) {
            let message = format!("keeps Debezium from capturing {dotted}, so it is left out");
            keys.warn(
                "import.table",
                list,
                &message,
                "nothing, if today's records are right",
            );
            return false;
        }
    }
    true
}

/// Removes the tables that are captured only for the connector's own heartbeats and signals.
fn leave_out_helpers(tables: &mut Vec<Table>, list: &str, keys: &mut Keys) {
    let query = keys.word("heartbeat.action.query");
    // A table that the query only cleans up may be an outbox.
    let writes = query
        .split(';')
        .filter(|it| !it.trim_start().starts_with("delete"));
    let uses = format!(
        "{} {}",
        writes.collect::<Vec<_>>().join(" "),
        keys.word("signal.data.collection")
    );
    let is_helper = |table: &Table| {
        let name = table.name.to_ascii_lowercase();
        let mut words = uses.split(|c: char| !c.is_alphanumeric() && c != '_');
        // Some heartbeats are written into the outbox itself.
        words.any(|word| word == name) && (name.contains("heartbeat") || !name.contains("outbox"))
    };
    if tables.iter().all(is_helper) {
        return;
    }
    for table in tables.extract_if(.., |table| is_helper(table)) {
        let message = format!(
            "{} is left out, as it serves Debezium's heartbeats or signals",
            table.dotted()
        );
        keys.warn(
            "import.table",
            list,
            &message,
            "nothing, unless it is an outbox",
        );
    }
}

fn add_messages(prefix: &str, outboxes: &mut Vec<Outbox>, keys: &mut Keys) {
    let source = Source::Messages(format!("{prefix}.message"));
    let outcome = chain::decodes_messages(keys).then(|| route(&source, keys));
    judge_own_messages(keys);
    let Some(Outcome::Routed(mut routed)) = outcome else {
        if keys.get(PREFIXES).is_some() {
            let message = "no router takes these log messages, and walpost does not publish them";
            keys.warn(
                "import.messages",
                PREFIXES,
                message,
                &format!("nothing, unless consumers read topic {prefix}.message"),
            );
        }
        return;
    };
    routed.messages = Some((message_prefixes(keys), keys.source(PREFIXES)));
    if let Some(outbox) = outboxes
        .iter_mut()
        .find(|outbox| outbox.is_mapped_like(&routed))
    {
        outbox.messages = routed.messages;
        outbox.keeps_nulls = routed.keeps_nulls;
        return;
    }
    let message = "log messages need a table in walpost.toml, though it may stay empty: it is public.outbox_messages";
    routed.table = (
        "public.outbox_messages".into(),
        "for log messages; it may stay empty".into(),
    );
    let fix = format!("`{}`", routed.create_table());
    keys.warn("import.messages", "transforms", message, &fix);
    outboxes.push(*routed);
}

fn message_prefixes(keys: &mut Keys) -> Vec<String> {
    const BY_HAND: &str = "list the prefixes in `message_prefixes` by hand";
    if keys
        .list(NOT_PREFIXES)
        .iter()
        .any(|regex| !regex.contains("walpost"))
    {
        keys.fail(
            "import.messages",
            NOT_PREFIXES,
            "walpost lists the prefixes to publish, not those to leave out",
            BY_HAND,
        );
    }
    keys.mapped(PREFIXES, "message_prefixes");
    if keys.literal(PREFIXES).is_none() {
        return vec!["*".into()];
    }
    let mut prefixes = Vec::new();
    for regex in keys.list(PREFIXES) {
        let is_possible = |name: &String| !name.strip_suffix('*').unwrap_or(name).contains('*');
        match patterns::names(&regex).filter(|names| names.iter().all(is_possible)) {
            Some(names) => prefixes.extend(names),
            None => {
                keys.fail(
                    "import.messages",
                    PREFIXES,
                    &format!("`{regex}` is neither a name nor the start of one"),
                    BY_HAND,
                );
                prefixes.push(CHANGE_ME.into());
            }
        }
    }
    prefixes
}

/// Some commands of walpost write log messages, which a connector beside it would take for events.
fn judge_own_messages(keys: &mut Keys) {
    let is_listed = |list: &str| {
        let mut regexes = keys.list(list).into_iter();
        regexes
            .any(|regex| patterns::whole(&regex).is_ok_and(|regex| regex.is_match("walpost.drain")))
    };
    if is_listed(NOT_PREFIXES) || (keys.get(PREFIXES).is_some() && !is_listed(PREFIXES)) {
        keys.not_needed(
            NOT_PREFIXES,
            "it keeps walpost's log messages from the connector",
        );
        return;
    }
    keys.warn(
        "import.messages",
        NOT_PREFIXES,
        "does not exclude walpost's log messages, such as that of `walpost drain`: the connector would publish them, or fail",
        "set `message.prefix.exclude.list=walpost.*` on the connector before the move",
    );
}
