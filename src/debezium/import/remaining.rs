//! Judges the keys that became no part of walpost.toml. None is left without a finding.

use super::{
    chain,
    converters::Converters,
    keys::{Keys, WORKER, nearest},
};

const SHADOW: &str = "`walpost shadow` shows whether records differ";

/// Why keys are not needed, and their names with blanks between them. A final `*` stands for any rest.
const NOT_NEEDED: [(&str, &str); 11] = [
    (
        "it concerns how Debezium is run",
        "name connector.class connector.plugin.version tasks.max tasks.max.enforce task.class config.action.reload config.providers* \
         quarkus.* sink.kafka.wait.* custom.metric.tags custom.sanitize.pattern advanced.metrics.enable statistics.metrics.enabled \
         openlineage.* notification.* executor.shutdown.timeout.ms guardrail.* record.processing.* memory.management.* internal.* admin.override.*",
    ),
    (
        "it names the topics of change events, which the router replaces",
        "topic.prefix database.server.name topic.naming.strategy topic.delimiter topic.cache.size topic.transaction",
    ),
    (
        "walpost confirms its position while the outbox is idle",
        "heartbeat.interval.ms heartbeat.topics.prefix topic.heartbeat.*",
    ),
    (
        "the slot holds the position",
        "offset.* offsets.storage.topic flush.lsn.source lsn.flush.* status.update.interval.ms xmin.fetch.interval.ms \
         log.position.check.enable slot.seek.to.known.offset.on.start transaction.boundary*",
    ),
    (
        "walpost streams, within delivery.in_flight_rows and delivery.in_flight_bytes",
        "max.batch.size max.queue.size max.queue.size.in.bytes poll.interval.ms queue.provider.type query.fetch.size streaming.delay.ms",
    ),
    (
        "walpost logs errors, retries transient ones without limit, and keeps dead letters",
        "errors.log.enable errors.log.include.messages errors.max.retries errors.retry.* errors.tolerance slot.max.retries slot.retry.delay.ms \
         retriable.restart.connector.wait.ms custom.retriable.exception connection.validation.timeout.ms create.slot.command.timeout \
         event.processing.failure.handling.mode event.converting.failure.handling.mode",
    ),
    (
        "only inserts are published",
        "tombstones.on.delete skipped.operations skip.messages.without.change replica.identity.autoset.values unavailable.value.placeholder \
         toasted.value.placeholder truncate.handling.mode",
    ),
    (
        "walpost makes no snapshot by itself",
        "snapshot.* incremental.snapshot.* legacy.snapshot.max.threads signal.* read.only",
    ),
    (
        "the router's records have no part that it changes",
        "message.key.columns column.include.list column.exclude.list column.whitelist column.blacklist sourceinfo.struct.maker \
         table.ignore.builtin include.unknown.datatypes schema.refresh.mode provide.transaction.metadata transaction.metadata.factory \
         converter.schemas.enable message.prefix.include.list",
    ),
    (
        "PostgreSQL's connector has no use for it",
        "schema.history.* database.history* database.server.id database.include.list database.exclude.list database.whitelist \
         include.schema.changes include.schema.comments",
    ),
    (
        "`walpost init` sets up the publication, and walpost its sessions",
        "publication.autocreate.mode publish.via.partition.root slot.drop.on.stop database.applicationname driver.applicationname \
         database.logintimeout database.sockettimeout database.initial.statements",
    ),
];

/// Keys that other files translate, as candidates for a misspelt one.
const TRANSLATED: &str = "database.hostname database.port database.user database.password database.dbname database.sslmode \
    database.sslrootcert plugin.name slot.name slot.failover publication.name table.include.list schema.include.list snapshot.mode \
    key.converter value.converter transforms predicates heartbeat.action.query";

/// Options that change the text of a column's type: the option, its default, and the types.
const TYPE_MODES: [(&str, &str, &str); 6] = [
    ("time.precision.mode", "adaptive", "date, time or timestamp"),
    ("decimal.handling.mode", "precise", "numeric"),
    ("interval.handling.mode", "numeric", "interval"),
    ("hstore.handling.mode", "json", "hstore"),
    ("money.fraction.digits", "2", "money"),
    ("binary.handling.mode", "bytes", "bytea"),
];

const OF_THE_WORKER: &str = "group.id client.id name listeners* admin.* consumer.* rest.* plugin.* config.* offset.* status.* internal.* ssl.* \
    sasl.* security.* connector.* topic.* task.* metric* connect.* scheduled.* session.* heartbeat.* rebalance.* worker.* request.* retry.* \
    reconnect.* access.control.* response.* inter.worker.* exactly.once.* key.converter* value.converter* header.converter*";

/// Returns whether a heartbeat's query, in lower case, may do more than write some WAL.
fn may_do_other_work(query: &str) -> bool {
    let mut words = query.split(|c: char| !c.is_alphanumeric() && c != '_');
    let calls_function = query.starts_with("select")
        && query.contains('(')
        && !query.contains("pg_logical_emit_message");
    query.contains("outbox")
        || calls_function
        || words.any(|word| ["delete", "truncate", "drop", "call", "perform"].contains(&word))
}

fn is_among(name: &str, names: &str) -> bool {
    let name = name.to_ascii_lowercase();
    names
        .split_whitespace()
        .any(|known| match known.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => name == known,
        })
}

pub fn judge(keys: &mut Keys, converters: &Converters) {
    judge_transforms(keys);
    for name in keys.open("") {
        if judge_types(&name, converters, keys) || judge_behavior(&name, keys) {
            continue;
        }
        if let Some(key) = name.strip_prefix(WORKER) {
            match is_among(key, OF_THE_WORKER) {
                true => {
                    keys.not_needed(&name, "it concerns the worker, not the connector's records")
                }
                false => keys.warn(
                    "import.unknown",
                    &name,
                    "is not a known setting of a worker",
                    "see whether it changes records",
                ),
            }
        } else if let Some((why, _)) = NOT_NEEDED.iter().find(|(_, names)| is_among(&name, names)) {
            keys.not_needed(&name, why);
        } else {
            let lists = NOT_NEEDED
                .iter()
                .map(|(_, names)| *names)
                .chain([TRANSLATED]);
            let known = lists
                .flat_map(str::split_whitespace)
                .filter(|known| !known.ends_with('*'));
            let message = match nearest(&name, known) {
                Some(known) => format!(
                    "is not a known option, so Debezium probably ignored it. The nearest is {known}"
                ),
                None => "is not a known option, and is left out".into(),
            };
            keys.warn(
                "import.unknown",
                &name,
                &message,
                &format!("nothing, if Debezium ignored it; {SHADOW}"),
            );
        }
    }
}

fn judge_transforms(keys: &mut Keys) {
    keys.mapped("transforms", "the settings of [[outbox]]");
    for (prefix, _) in chain::transforms(keys) {
        let is_skipped = keys.open(&prefix).contains(&format!("{prefix}type"));
        for name in keys.open(&prefix) {
            match is_skipped {
                true => keys.not_needed(&name, "this transform changes no record of the outbox"),
                false => keys.warn(
                    "import.unknown",
                    &name,
                    "is not a known option of this transform, and is left out",
                    SHADOW,
                ),
            }
        }
    }
    for name in keys.open("transforms.") {
        keys.ignored(
            &name,
            "belongs to no transform that `transforms` lists, so Debezium ignored it",
        );
    }
    for name in keys.open("predicates") {
        keys.not_needed(
            &name,
            "each [[outbox]] has the transforms that apply to its table",
        );
    }
}

/// Judges a key that changes how columns are written. Returns whether it is one.
fn judge_types(name: &str, converters: &Converters, keys: &mut Keys) -> bool {
    if let Some((_, default, types)) = TYPE_MODES.iter().find(|(option, ..)| *option == name) {
        if keys.word(name) == *default {
            keys.not_needed(name, "it is the default");
        } else {
            let message = format!(
                "walpost writes columns as mode {default} does, so a record differs if its key, id, payload or a further column has type {types}"
            );
            keys.warn("import.types", name, &message, SHADOW);
        }
    } else if is_among(
        name,
        "column.propagate.source.type datatype.propagate.source.type schema.name.adjustment.mode field.name.adjustment.mode",
    ) {
        let has_schema =
            converters.key.converter.has_schema() || converters.value.converter.has_schema();
        match has_schema && keys.word(name) != "none" {
            true => keys.warn(
                "import.types",
                name,
                "can change the schema inside a record, and is left out",
                SHADOW,
            ),
            false => keys.not_needed(name, "it changes only schemas"),
        }
    } else if is_among(name, "column.mask.* column.truncate.*") {
        let fix = "nothing, if no such column is in a record; otherwise let the application write the changed value";
        keys.fail(
            "import.types",
            name,
            "walpost sends columns unmasked and whole",
            fix,
        );
    } else {
        return false;
    }
    true
}

/// Judges a key that asks for something that walpost does differently. Returns whether it is one.
fn judge_behavior(name: &str, keys: &mut Keys) -> bool {
    let word = keys.word(name);
    match (name.strip_prefix(WORKER).unwrap_or(name), word.as_str()) {
        ("snapshot.mode", "never" | "no_data" | "schema_only") => return false,
        ("snapshot.mode", _) => keys.warn(
            "import.snapshot",
            name,
            "reads the rows that exist at the first start, which walpost does only when asked",
            "nothing, if you take over the connector's slot; for a new slot, `walpost init --include-existing`",
        ),
        ("slot.drop.on.stop", "true") => keys.warn(
            "import.slot",
            name,
            "drops the slot when the connector stops, and with it the position to take over",
            "set it to false on the connector, well before the move",
        ),
        ("skipped.operations", _) if word.split(',').any(|operation| operation.trim() == "c") => {
            keys.fail("import.operations", name, "skips inserts, so Debezium publishes no event, and walpost would", "see that this connector is the right one");
        }
        ("heartbeat.action.query", _) if may_do_other_work(&word) => keys.warn(
            "import.heartbeat",
            name,
            "may write to the outbox or clean it up, and walpost runs no such query: it needs no heartbeat",
            "if anything else relies on the query, schedule it yourself",
        ),
        ("heartbeat.action.query", _) => keys.not_needed(name, "walpost confirms its position while the outbox is idle"),
        ("provide.transaction.metadata", "true") => {
            keys.warn("import.transactions", name, "walpost writes no topic of transactions", "nothing, unless consumers read it");
        }
        ("extended.headers.enabled", "false") => keys.not_needed(name, "walpost sends no headers __debezium.context.*"),
        ("extended.headers.enabled", _) => {
            keys.warn("import.headers", name, "walpost sends no headers __debezium.context.*", "nothing, unless consumers read them");
        }
        ("exactly.once.support" | "exactly.once.source.support", "required" | "enabled") => keys.warn(
            "import.exactly_once",
            name,
            "the connector does not require it, so walpost delivers at least once, and events can repeat",
            "if consumers rely on it, set `delivery.guarantee = \"exactly-once\"`",
        ),
        ("exactly.once.support", _) => keys.not_needed(name, "the connector does not require it"),
        (key, _) if key.starts_with("errors.deadletterqueue.") => keys.warn(
            "import.ignored",
            name,
            "applies only to sink connectors, so Debezium ignored it",
            "walpost keeps dead letters in PostgreSQL; `dead_letters.topic` copies them to a topic",
        ),
        ("sink.type", "kafka") => keys.mapped(name, "[kafka]"),
        ("sink.type", _) => keys.fail(
            "import.sink",
            name,
            "is not translated: import-debezium translates only the sink for Kafka",
            "for RabbitMQ, write [rabbitmq] by hand (`walpost docs rabbitmq`); for any other sink, keep Debezium Server",
        ),
        ("converters" | "post.processors", _) if !word.is_empty() => {
            keys.warn("import.types", name, "names Java classes that can change columns, and walpost cannot load them", SHADOW);
        }
        ("database.sslpassword" | "driver.sslpassword", _) if !word.is_empty() => {
            keys.warn("import.secret", name, "has a secret, which is not copied", "give `sslkey` a key without a password, or add `sslpassword` to postgres.url");
        }
        ("spec.tls" | "spec.authentication", _) => keys.warn(
            "import.login",
            name,
            "names Kubernetes secrets for the login at the brokers, and is not translated",
            "set the login by hand: `walpost docs platforms`",
        ),
        _ => return false,
    }
    true
}
