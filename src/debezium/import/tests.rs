//! Each test goes from a file's text to walpost.toml and findings. `import` holds every one of them to the
//! command's promises: the TOML is accepted, each key has one finding, and no secret is printed.

mod kafka;

use serde_json::{Value, json};

use super::*;
use crate::{base::fuzz_tests::fuzz_text, os::env::Env, postgres::client::conninfo::ConnInfo};

const SECRET: &str = "hunter2";
const STRING: &str = "org.apache.kafka.connect.storage.StringConverter";
const JSON: &str = "org.apache.kafka.connect.json.JsonConverter";
const ROUTER: &str = "io.debezium.transforms.outbox.EventRouter";

/// The properties of a plain connector. A later line overrides them, and `R.` abbreviates the router's prefix.
fn properties(more: &str) -> String {
    let text = format!(
        "connector.class=io.debezium.connector.postgresql.PostgresConnector
        database.hostname=db
        database.port=5433
        database.user=cdc
        database.password={SECRET}
        database.dbname=shop
        plugin.name=pgoutput
        topic.prefix=app
        table.include.list=public.outbox
        key.converter={STRING}
        value.converter={STRING}
        transforms=outbox
        R.type={ROUTER}
        {more}"
    );
    let lines = text
        .lines()
        .map(|line| match line.trim_start().strip_prefix("R.") {
            Some(option) => format!("transforms.outbox.{option}\n"),
            None => format!(
                "{}\n",
                line.trim_start()
                    .replace("=T.", "=org.apache.kafka.connect.transforms.")
            ),
        });
    lines.collect()
}

fn import(text: &str, worker: Option<&str>) -> Import {
    let mut keys = input::connector(text).unwrap();
    if let Some(worker) = worker {
        input::add_worker(&mut keys, worker).unwrap();
    }
    let read = keys.under("").len();
    let import = translate(keys);
    let mut subjects: Vec<_> = import.findings.iter().map(|one| &one.subject).collect();
    subjects.sort();
    assert!(
        subjects.len() >= read && subjects.windows(2).all(|pair| pair[0] != pair[1]),
        "{subjects:?}"
    );
    let printed = serde_json::to_string(&import).unwrap() + &import.report();
    assert!(!printed.contains(SECRET), "{printed}");
    verify(&import.config).unwrap_or_else(|error| panic!("{error}\n{}", import.config));
    import
}

fn with(more: &str) -> Import {
    import(&properties(more), None)
}

impl Import {
    fn toml(&self) -> Value {
        toml::from_str(&self.config).unwrap()
    }

    fn outbox(&self) -> Value {
        self.toml()["outbox"][0].clone()
    }

    fn failures(&self) -> Vec<&str> {
        let failures = self.findings.iter().filter(|one| one.level == Level::Fail);
        failures.map(|one| one.subject.as_str()).collect()
    }

    #[track_caller]
    fn assert_says(&self, subject: &str, level: Level, words: &str) {
        let finding = self.findings.iter().find(|one| one.subject == subject);
        let said = format!("{finding:?}");
        assert!(
            finding.is_some_and(|one| one.level == level) && said.contains(words),
            "{said}"
        );
    }
}

#[test]
fn a_connector_becomes_a_file_that_names_its_sources() {
    let import = with(&format!(
        "slot.name=orders
        key.converter={JSON}
        R.table.field.event.key=order_id
        R.route.topic.replacement=shop.${{routedByValue}}
        R.table.fields.additional.placement=type:header:eventType,part:partition"
    ));
    insta::assert_snapshot!(import.config, @r#"
    # Written by `walpost import-debezium`.

    [postgres]
    url = "postgres://cdc@db:5433/shop"             # database.hostname, database.port, database.user, database.dbname
    password_file = "postgres-password"             # database.password
    slot = "orders"                                 # slot.name
    publication = "dbz_publication"                 # the default of publication.name

    [[outbox]]
    table = "public.outbox"                         # table.include.list
    preset = "debezium"                             # transforms.outbox.type
    topic = "shop.{aggregatetype}"                  # the default of transforms.outbox.route.by.field, transforms.outbox.route.topic.replacement
    column_text = "connect"                         # headers and keys have Kafka Connect's text
    key_encoding = "json-with-schema"               # key.converter
    additional = [
      { column = "type", placement = "header", as = "eventType" }, # transforms.outbox.table.fields.additional.placement
      { column = "part", placement = "partition" }, # transforms.outbox.table.fields.additional.placement
    ]

    [outbox.columns]
    aggregate_id = "order_id"                       # transforms.outbox.table.field.event.key
    event_type = false                              # the router never reads this column

    [kafka.properties]
    "message.max.bytes" = "1048576"                 # the default of Kafka Connect's producer
    "allow.auto.create.topics" = "true"             # as in Kafka Connect: a row may name a new topic
    "#);
    assert!(
        import
            .report()
            .ends_with("`walpost init --from-slot orders`\n")
    );
    assert_eq!(import.count(Level::Fail), 0);
}

#[test]
fn each_form_of_a_file_gives_the_same_configuration() {
    let text = properties("R.route.topic.replacement=a.${routedByValue}");
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let config: serde_json::Map<_, _> = pairs
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    let named = json!({"name": "a", "config": config, "tasks": [], "type": "source"});
    let other = json!({"name": "b", "config": {"connector.class": "FileStreamSink"}});
    let untidy = format!("{named:#}")
        .replace("\"5433\",", "5433, // the \"direct\" port\r\n/* a\nb */")
        .replace("\"source\"", "\"source\",");
    let server = text
        .lines()
        .filter(|line| !line.contains(".converter="))
        .map(|line| match line.starts_with("transforms") {
            true => format!("debezium.{}\n", line.replace("${", "$${")),
            false => format!("debezium.source.{line}\n"),
        });
    let server = server.collect::<String>()
        + "debezium.format.key=simplestring\ndebezium.format.value=simplestring";
    let plain = import(&text, None).toml();
    for form in [
        Value::from(config.clone()).to_string(),
        named.to_string(),
        format!("// saved by hand\n{untidy}"),
        format!("\n/* saved\nby hand */\u{a0}{named}"),
        json!([other, named]).to_string(),
        json!({"a": {"info": named}, "b": {"info": other}}).to_string(),
        json!({"items": [{"spec": {"class": "PostgresConnector", "tasksMax": 1, "config": config}}]}).to_string(),
        text.replace('=', " : ").replace('\n', " \r\n").replace("a.$", "a.\\\r\n  $"),
        server,
    ] {
        assert_eq!(import(&form, None).toml(), plain, "{form}");
    }
}

#[test]
fn what_is_no_router_of_postgres_is_refused_with_the_cause() {
    let one = json!({"name": "a", "config": {"connector.class": "Postgres", "transforms": "r", "transforms.r.type": ROUTER}});
    for (text, words) in [
        (
            properties("connector.class=io.debezium.connector.mysql.MySqlConnector"),
            "MySqlConnector",
        ),
        (
            properties("connector.class=\"PostgresConnector\""),
            "in quotes",
        ),
        (properties("transforms="), "no outbox event router"),
        (
            "apiVersion: kafka.strimzi.io/v1beta2\nspec:\n  class: x".into(),
            "yq -o=json",
        ),
        ("curl -d '{}' connect:8083".into(), "is a script"),
        (format!("{{\n\"database.password\": {SECRET}}}"), "line 2"),
        (
            format!("{{\"a\": 1,\r\n\r\"b\": \"{SECRET}\\$\"}}"),
            "line 3",
        ),
        (
            format!("{{\"a\": \"{SECRET}\"\n\n\n\"b\": 1}}"),
            "Expected comma",
        ),
        ("{\n\"database.port\": ${PORT}}".into(), "line 2"),
        (format!("```json\n{one}\n```"), "line 1"),
        (format!("# saved by hand\n{one}"), "begin a comment with //"),
        ("[".repeat(100_000), "nesting depth"),
        ("[\"a\", \"b\"]".into(), "no connector's configuration"),
        (String::new(), "connector.class"),
        (json!([one, one]).to_string(), "2 connectors"),
    ] {
        let refusal = input::connector(&text).err().expect(words);
        assert!(
            refusal.contains(words) && !refusal.contains(SECRET),
            "{refusal}"
        );
    }
}

#[test]
fn the_url_has_what_is_known_and_leaves_variables_to_libpq() {
    let import = with(
        "database.hostname=${DB_HOST}
        database.user=cdc@shop
        database.dbname=my shop
        database.sslmode=REQUIRE
        driver.connectTimeout=7
        slot.name=$SLOT",
    );
    import.assert_says("database.hostname", Level::Warn, "PGHOST");
    import.assert_says("slot.name", Level::Warn, "postgres.slot");
    let mut postgres = toml::from_str::<Config>(&import.config).unwrap().postgres;
    assert_eq!(
        postgres.password_file.take(),
        Some("postgres-password".into())
    );
    let info = ConnInfo::resolve(&postgres, &Env::from_iter([("PGHOST", "far")])).unwrap();
    assert_eq!(
        (info.user.as_str(), info.database.as_str()),
        ("cdc@shop", "my shop")
    );
    assert_eq!(info.connect_timeout.map(|time| time.as_secs()), Some(7));
    let hosts = format!("{:?}", info.hosts);
    assert!(hosts.contains("far") && hosts.contains("5433"), "{hosts}");
}

#[test]
fn no_secret_is_printed_wherever_it_stands() {
    let import = with(&format!(
        "database.password=${{PASSWORD:-{SECRET}}}
        database.sslpassword={SECRET}
        database.url=jdbc:postgresql://db?password={SECRET}
        database.dbname=shop?password={SECRET}
        value.converter.basic.auth.user.info=me:{SECRET}
        producer.override.bootstrap.servers=me:{SECRET}@kafka:9092
        producer.override.ssl.keystore.key=-----BEGIN PRIVATE KEY-----
        {SECRET}==
        {SECRET}+a/b"
    ));
    import.assert_says("database.password", Level::Warn, "postgres-password");
    assert_eq!(
        import.toml()["kafka"]["property_files"],
        json!({"ssl.key.pem": "kafka-key.pem"})
    );
    let mounted = with("database.password=${dir:/mnt/db:password}").toml();
    assert_eq!(mounted["postgres"]["password_file"], "/mnt/db/password");
}

#[test]
fn converters_are_the_connectors_or_else_the_workers() {
    let worker = format!(
        "bootstrap.servers=k:9092\nkey.converter={JSON}\nvalue.converter={JSON}\nvalue.converter.schemas.enable=false"
    );
    let encodings = |more: &str, worker| {
        let outbox = import(&properties(more), worker).outbox();
        json!([outbox["key_encoding"], outbox["value_encoding"]])
    };
    assert_eq!(encodings("", Some(&worker)), json!([null, null]));
    // Kafka Connect reads a converter's options only beside its class.
    let left = "key.converter=\nvalue.converter=\nkey.converter.schemas.enable=false";
    assert_eq!(
        encodings(left, Some(&worker)),
        json!(["json-with-schema", "json"])
    );
    assert_eq!(
        encodings(&format!("value.converter={JSON}"), Some(&worker)),
        json!([null, "json-with-schema"])
    );
    assert_eq!(
        encodings(
            "value.converter=io.debezium.converters.ByteBufferConverter",
            None
        ),
        json!([null, null])
    );
    with(left).assert_says("key.converter", Level::Warn, "--worker");
    assert_eq!(
        with("value.converter=io.confluent.connect.avro.AvroConverter").failures(),
        ["value.converter"]
    );
    assert_eq!(
        with(&format!("header.converter={JSON}")).failures(),
        ["header.converter"]
    );
}

#[cfg(feature = "schemas")]
#[test]
fn confluents_converters_become_formats_if_the_payload_is_expanded() {
    let avro = format!(
        "key.converter=io.confluent.connect.avro.AvroConverter
        key.converter.schema.registry.url=https://me:{SECRET}@registry:8081
        value.converter=io.confluent.connect.protobuf.ProtobufConverter
        value.converter.schema.registry.url=https://registry:8081
        value.converter.basic.auth.user.info=me:{SECRET}
        value.converter.auto.register.schemas=true"
    );
    assert_eq!(with(&avro).failures(), ["key.converter", "value.converter"]);
    let expanded = format!("{avro}\nR.table.expand.json.payload=true");
    let import = with(&expanded);
    assert_eq!(import.failures(), [""; 0]);
    let outbox = import.outbox();
    assert_eq!(
        json!([outbox["format"], outbox["key_format"], outbox["json_nulls"]]),
        json!(["protobuf", "avro", "drop"])
    );
    assert_eq!(
        import.toml()["registry"],
        json!({"url": "https://registry:8081"})
    );
    import.assert_says("value.converter", Level::Warn, "registers none");
    import.assert_says("key.converter", Level::Warn, "TOPIC-key");
    assert!(import.report().contains("and `walpost preview"));
    let apicurio = with("value.converter=io.apicurio.registry.utils.converter.AvroConverter");
    apicurio.assert_says("value.converter", Level::Fail, "`[registry]`");
    let strategy = "value.converter.value.subject.name.strategy";
    let named = with(&format!("{expanded}\n{strategy}=a.RecordNameStrategy"));
    assert_eq!(named.failures(), [strategy]);
}

#[test]
fn expansion_and_the_envelope_need_json() {
    let more = "R.table.expand.json.payload=true
        R.table.json.payload.null.behavior=optional_bytes
        R.table.fields.additional.placement=type:envelope:eventType,id:header
        R.table.field.additional.missing=ignore";
    let import = with(&format!("{more}\nvalue.converter={JSON}"));
    let outbox = import.outbox();
    assert_eq!(
        json!([
            outbox["format"],
            outbox["expand_json"],
            outbox["json_nulls"],
            outbox["value_schema_name"]
        ]),
        json!([
            "debezium-envelope",
            true,
            "keep",
            "app.public.outbox.{aggregatetype}.Value"
        ])
    );
    assert_eq!(
        outbox["additional"],
        json!([{"column": "type", "placement": "envelope", "as": "eventType", "missing": "ignore"}])
    );
    import.assert_says(
        "transforms.outbox.table.fields.additional.placement",
        Level::Warn,
        "`id` twice",
    );
    assert_eq!(import.count(Level::Fail), 0);
    assert_eq!(
        with("R.table.expand.json.payload=true").failures(),
        ["transforms.outbox.table.expand.json.payload"]
    );
}

#[test]
fn rows_get_the_topics_that_the_chain_gives_them() {
    let then = |regex: &str, replacement: &str| {
        format!(
            "transforms=outbox,r\ntransforms.r.type=T.RegexRouter\ntransforms.r.regex={regex}\ntransforms.r.replacement={replacement}"
        )
    };
    let own = |regex: &str, replacement: &str| {
        format!("R.route.topic.regex={regex}\nR.route.topic.replacement={replacement}")
    };
    // The topics of rows `order_v1` and `bill`, and whether a template alone gives them.
    for (more, topics, is_template) in [
        (
            String::new(),
            ["outbox.event.order_v1", "outbox.event.bill"],
            true,
        ),
        (
            own("(?<r>.*)", "${r}-events"),
            ["order_v1-events", "bill-events"],
            true,
        ),
        (own("(.*)", "$10"), ["order_v10", "bill0"], true),
        (own("(.*)_v([0-9]+)", "v$2.$1"), ["v1.order", "bill"], false),
        (
            then(r"outbox\\.event\\.(.*)", "$1"),
            ["order_v1", "bill"],
            true,
        ),
        (
            then(r"^\\Qoutbox.event.\\E.*$", "all"),
            ["all", "all"],
            true,
        ),
        (
            then("outbox.event.b(.*)", "w$1"),
            ["outbox.event.order_v1", "will"],
            false,
        ),
        (
            then("app.public.(.*)", "$1"),
            ["outbox.event.order_v1", "outbox.event.bill"],
            true,
        ),
        (
            own("(.*)_v1", "$1") + "\n" + &then(".*", "one"),
            ["one", "one"],
            true,
        ),
    ] {
        let import = with(&more);
        let mappings = config::mappings(&toml::from_str(&import.config).unwrap()).unwrap();
        let route = &mappings[0].route;
        assert_eq!(
            ["order_v1", "bill"].map(|value| route.of(|_| Some(value)).unwrap()),
            topics,
            "{more}"
        );
        assert_eq!(
            (route.rewrite.is_none(), import.count(Level::Fail)),
            (is_template, 0),
            "{more}"
        );
    }
    for (more, subject, words) in [
        (
            "R.route.topic.replacement=a.${routeByValue}".into(),
            "transforms.outbox.route.topic.replacement",
            "write ${routedByValue}",
        ),
        (
            "R.route.topic.replacement=${STAGE}.a".into(),
            "transforms.outbox.route.topic.replacement",
            "envsubst",
        ),
        (
            own("(?!a)(.*)", "$1"),
            "transforms.outbox.route.topic.regex",
            "look-around",
        ),
        (
            own("a(.*)", "$1") + "\n" + &then("b(.*)", "$1"),
            "transforms.r.regex",
            "second",
        ),
    ] {
        let import = with(&more);
        import.assert_says(subject, Level::Fail, words);
        assert_eq!(import.outbox()["topic"], "{CHANGE_ME}");
    }
}

#[test]
fn tables_come_from_lists_and_predicates() {
    let only = |pattern: &str| {
        format!(
            "R.predicate=p\npredicates=p\npredicates.p.type=T.predicates.TopicNameMatches\npredicates.p.pattern={pattern}"
        )
    };
    let list = |list: &str| format!("table.include.list={list}\n");
    for (more, tables, fails) in [
        (
            list(r"^shop\\.(a|b)_outbox$, public[.]c"),
            &["shop.a_outbox", "shop.b_outbox", "public.c"][..],
            false,
        ),
        (
            list(r".*\\.outbox") + "schema.include.list=a,b",
            &["a.outbox", "b.outbox"],
            false,
        ),
        (
            list("") + "table.whitelist=old.outbox",
            &["old.outbox"],
            false,
        ),
        (
            list("") + &only(r"app\\.shop\\.events"),
            &["shop.events"],
            false,
        ),
        (
            list("public.outbox,public.beat") + "heartbeat.action.query=UPDATE beat SET at = now()",
            &["public.outbox"],
            false,
        ),
        (
            list("public.outbox,public.events") + "heartbeat.action.query=DELETE FROM events",
            &["public.outbox", "public.events"],
            false,
        ),
        (
            list("public.orders,public.outbox") + &only(".*outbox"),
            &["public.outbox"],
            true,
        ),
        (list("public.outbox_.*"), &["public.CHANGE_ME"], true),
        (list(""), &["public.CHANGE_ME"], true),
    ] {
        let import = with(&more);
        let toml = import.toml();
        let found: Vec<_> = toml["outbox"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| one["table"].as_str().unwrap())
            .collect();
        assert_eq!(found, tables, "{more}");
        assert_eq!(
            import.failures(),
            &["table.include.list"][..usize::from(fails)],
            "{more}"
        );
    }
    let two = with(&format!(
        "{}{}\ntransforms=outbox,b\ntransforms.b.type={ROUTER}\ntransforms.b.predicate=p\ntransforms.b.negate=true\ntransforms.b.route.topic.replacement=b",
        list("public.a,public.b"),
        only("app.public.a"),
    ));
    let outboxes = &two.toml()["outbox"];
    assert_eq!(
        [&outboxes[0]["topic"], &outboxes[1]["topic"]],
        ["outbox.event.{aggregatetype}", "b"]
    );
}

#[test]
fn transforms_around_the_router_are_followed_or_fail() {
    let after = |class: &str, options: &str| {
        let options: String = options
            .split(' ')
            .map(|option| format!("transforms.t.{option}\n"))
            .collect();
        format!(
            "value.converter={JSON}\ntransforms=outbox,t\ntransforms.t.type=T.{class}\n{options}"
        )
    };
    let envelope = "R.table.fields.additional.placement=tenant:envelope:t,type:header";
    let predicate = |pattern: &str| {
        format!("predicates.p.type=T.predicates.TopicNameMatches\npredicates.p.pattern={pattern}")
    };
    let header =
        |column: &str, name: &str| json!({"column": column, "placement": "header", "as": name});
    let type_header = json!({"column": "type", "placement": "header"});
    for (more, key, value) in [
        (
            after("SetSchemaMetadata$Value", "schema.name=a.B"),
            "value_schema_name",
            json!("a.B"),
        ),
        (
            after("HeaderFrom$Value", "fields=a headers=x-a operation=copy")
                + "R.table.expand.json.payload=true",
            "additional",
            json!([header("payload->a", "x-a")]),
        ),
        (
            after("HeaderFrom$Value", "fields=t headers=x-t operation=move") + envelope,
            "additional",
            json!([type_header, header("tenant", "x-t")]),
        ),
        (
            after("ExtractField$Value", "field=payload") + envelope,
            "additional",
            json!([type_header]),
        ),
        (
            after(
                "InsertHeader",
                "header=content-type value.literal=application/json",
            ),
            "constant_headers",
            json!({"content-type": "application/json"}),
        ),
        (
            after("DropHeaders", "headers=id"),
            "columns",
            json!({"event_id": false, "event_type": false}),
        ),
        (
            after("Filter", "predicate=p") + &predicate(".*heartbeat.*"),
            "table",
            json!("public.outbox"),
        ),
    ] {
        let import = with(&more);
        assert_eq!(
            (&import.outbox()[key], import.count(Level::Fail)),
            (&value, 0),
            "{more}"
        );
    }
    for (more, subject) in [
        (
            after("InsertHeader", "header=a value.literal=1.0"),
            "transforms.t.type",
        ),
        (
            after("InsertHeader", "header=id value.literal=b"),
            "transforms.t.type",
        ),
        (
            after("HeaderFrom$Value", "fields=a headers=a operation=copy"),
            "transforms.t.type",
        ),
        (
            after("Filter", "predicate=p") + &predicate(".*order"),
            "transforms.t.type",
        ),
        (
            after("SetSchemaMetadata$Value", "predicate=p schema.name=a") + &predicate(".*order"),
            "transforms.t.schema.name",
        ),
    ] {
        assert_eq!(with(&more).failures(), [subject], "{more}");
    }
}

#[test]
fn decoded_log_messages_are_mapped_like_rows() {
    let decode = "transforms=d,outbox\ntransforms.d.type=io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent\n";
    let outbox = with(&format!("{decode}message.prefix.include.list=order,shop.*")).outbox();
    assert_eq!(
        json!([outbox["table"], outbox["message_prefixes"]]),
        json!(["public.outbox", ["order", "shop*"]])
    );
    let alone = with(&format!("{decode}table.include.list="));
    assert_eq!(
        (
            &alone.outbox()["message_prefixes"],
            alone.count(Level::Fail)
        ),
        (&json!(["*"]), 0)
    );
    alone.assert_says(
        "transforms",
        Level::Warn,
        "CREATE TABLE public.outbox_messages",
    );
    alone.assert_says("message.prefix.exclude.list", Level::Warn, "walpost.*");
    with("message.prefix.exclude.list=walpost.*").assert_says(
        "message.prefix.exclude.list",
        Level::Pass,
        "",
    );
}

#[test]
fn a_key_that_becomes_nothing_says_why() {
    for (line, level, words) in [
        (
            "transforms.outbox.table.field.payload=body",
            Level::Warn,
            "table.field.event.payload, kept its default `payload`",
        ),
        (
            "transforms.outbox.table.field.event.type=kind",
            Level::Pass,
            "never reads",
        ),
        (
            "transforms.unlisted.type=x",
            Level::Warn,
            "`transforms` lists",
        ),
        ("slot.nmae=a", Level::Warn, "nearest is slot.name"),
        ("snapshot.mode=initial", Level::Warn, "--include-existing"),
        ("snapshot.mode=never", Level::Pass, "no snapshot"),
        ("slot.drop.on.stop=true", Level::Warn, "position"),
        ("plugin.name=wal2json", Level::Warn, "--from-slot"),
        ("skipped.operations=u, c", Level::Fail, "inserts"),
        ("binary.handling.mode=hex", Level::Warn, "bytea"),
        ("decimal.handling.mode=string", Level::Warn, "key"),
        (
            "exactly.once.source.support=enabled",
            Level::Warn,
            "at least once",
        ),
    ] {
        let import = with(line);
        import.assert_says(line.split('=').next().unwrap(), level, words);
        assert_eq!(import.toml(), with("").toml(), "{line}");
    }
}

#[test]
fn required_exactly_once_support_becomes_the_guarantee() {
    let lines = "exactly.once.support=required\nproducer.override.retry.backoff.ms=5";
    let import = with(lines);
    import.assert_says("exactly.once.support", Level::Pass, "delivery.guarantee");
    assert_eq!(import.toml()["delivery"]["guarantee"], "exactly-once");
    assert!(!import.config.contains("backoff"), "{}", import.config);
}

#[test]
fn fuzz_connector_properties() {
    let seeds = [
        properties("R.route.topic.replacement = a.\\\n ${routedByValue}\r\n! note\nslot.name:\\u0061"),
        properties("R.table.fields.additional.placement=type:header:t\ntable.include.list=a\\\\.(b|c)"),
        r#"{"name": "${NAME}", /* note */ "config": {"connector.class": "PostgresConnector", "database.port": "$P",}} // end"#.into(),
    ];
    fuzz_text(&seeds, |text| {
        if let Ok(keys) = input::connector(text) {
            let import = translate(keys);
            assert!(import.toml().is_object(), "{}", import.report());
        }
    });
}

#[test]
fn a_heartbeat_that_may_clean_up_gets_a_warning() {
    for (query, warns) in [
        ("DELETE FROM events WHERE old", true),
        ("SELECT purge()", true),
        ("UPDATE beat SET at = now()", false),
        ("SELECT pg_logical_emit_message(false, 'beat', '')", false),
    ] {
        let findings = with(&format!("heartbeat.action.query={query}")).findings;
        let has_warning = findings.iter().any(|it| it.id == "import.heartbeat");
        assert_eq!(has_warning, warns, "{query}");
    }
}
