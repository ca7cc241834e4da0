//! `check` proposes keys `unsent` and `mark_sent` only if the rows confirm them, and asks otherwise.

use serde_json::Value;

use super::check;
use crate::harness::Scene;

/// A relay's columns, their values in some rows, and the words of the finding. A table without words has no finding.
type Relay = (&'static str, &'static str, &'static [&'static str]);

const CONFIRMED: &[Relay] = &[
    (
        "status text NOT NULL, sent_at timestamptz, last_error text",
        "('SENT', now(), 'once'), ('DEAD', now(), 'x'), ('DEAD', NULL, 'x'), ('READY', NULL, NULL)",
        &[
            "3 unsent rows.",
            "# 1 row with status DEAD, with sent_at: unsent\n",
            "\nunsent = \"status <> 'SENT'\"",
            "\nmark_sent = \"status = 'SENT', sent_at = now()\"",
        ],
    ),
    (
        "\"State\" progress, sent_at timestamptz",
        "('Published'::progress, now()), (NULL, NULL)",
        &[
            "1 unsent row.",
            r#"unsent = "\"State\" IS DISTINCT FROM 'Published'""#,
        ],
    ),
    (
        "is_sent bool NOT NULL, is_deleted bool NOT NULL",
        "(true, true), (false, false), (false, true)",
        &[
            "1 unsent row.",
            "unsent = \"NOT is_sent AND NOT is_deleted\"",
            "\"is_sent = true\"",
        ],
    ),
    (
        "published smallint",
        "(1), (0), (NULL)",
        &["2 unsent rows.", "\"published = 1\""],
    ),
    (
        "status text NOT NULL, deleted_at timestamptz",
        "('SENT', NULL), ('CANCELLED', NULL), ('NEW', now()), ('NEW', NULL)",
        &[
            "1 unsent row.",
            "\"status NOT IN ('SENT', 'CANCELLED') AND deleted_at IS NULL\"",
        ],
    ),
    (
        "sent_at timestamptz",
        "(now()), ('0001-01-01'), (NULL)",
        &["2 unsent rows."],
    ),
    (
        "status text, published_at bigint, locked_by text, worker text",
        "('SENT', 1800000000000, NULL, 'w'), ('SENDING', NULL, 'w', NULL)",
        &[
            "published_at = floor(extract(epoch FROM now()) * 1000), locked_by = NULL\"",
            "also has worker.",
        ],
    ),
    (
        "sent_at timestamp, updated_at timestamp",
        "(now() AT TIME ZONE 'Asia/Tokyo', now() AT TIME ZONE 'UTC')",
        &[
            "0 unsent rows.",
            "\"sent_at = now() AT TIME ZONE 'Asia/Tokyo', updated_at = now() AT TIME ZONE 'UTC'\"",
        ],
    ),
    (
        "id uuid, listener_id text, event_type text, serialized_event text, publication_date timestamptz, completion_date timestamptz, status text",
        "(NULL::uuid, '', '', '', now(), NULL, 'PUBLISHED'), (NULL, '', '', '', now(), now(), NULL)",
        &[
            "1 unsent row.",
            "Spring Modulith",
            "\"completion_date IS NULL\"",
            "\"status = 'COMPLETED', completion_date = now()\"",
        ],
    ),
    (
        "id uuid, listener_id text, event_type text, serialized_event text, publication_date timestamptz, completion_date timestamptz",
        "(NULL::uuid, '', '', '', now(), NULL::timestamptz)",
        &["1 unsent row.", "mark_sent = \"completion_date = now()\""],
    ),
    (
        "id text, status text, record_key text, record_type text, handler_id text, completed_at timestamptz",
        "('', 'NEW', '', '', '', NULL::timestamptz)",
        &[
            "1 unsent row.",
            "Namastack",
            "\"status = 'COMPLETED', completed_at = now()\"",
        ],
    ),
];

const UNCLEAR: &[Relay] = &[
    (
        "status text NOT NULL, completed_at timestamptz",
        "('PUBLISHED', NULL::timestamptz), ('PUBLISHED', NULL)",
        &[
            "disagree",
            "\"status <> 'PUBLISHED'\" selects 0 rows",
            "\"completed_at IS NULL\" selects 2 rows",
        ],
    ),
    (
        "status text, completed_at timestamptz",
        "(NULL, now()), ('COMPLETED', now())",
        &["1 row with status NULL, with completed_at: unclear"],
    ),
    (
        "status text NOT NULL",
        "('SENT'), ('HELD'), ('READY')",
        &[
            "1 row with status HELD: unclear",
            "\"status NOT IN ('SENT', 'HELD')\" selects 1 row",
        ],
    ),
    (
        "processed_on_utc timestamp, error text",
        "(now(), NULL), (now(), 'given up?'), (NULL, NULL)",
        &[
            "Did a retry send them",
            "selects 2 rows, and needs \"error = NULL\"",
            "AT TIME ZONE 'UTC'",
        ],
    ),
    (
        "status int NOT NULL, sent_at timestamptz",
        "(2, now()), (2, now()), (3, NULL)",
        &["assumes that 2 means sent", "\"status <> 2\" selects 1 row"],
    ),
    (
        "status text",
        "('DISPATCHED'), ('DONE')",
        &["Replace SENT_VALUE"],
    ),
    (
        "sent_at timestamptz",
        "(NULL::timestamptz)",
        &["No row is marked as sent"],
    ),
    (
        "sent bool, deleted_at timestamptz",
        "(true, now()), (false, now())",
        &["All rows seem to be withdrawn"],
    ),
    (
        "status text",
        "('PLACED'), ('SHIPPED'), ('DELIVERED'), ('CANCELLED')",
        &[],
    ),
    ("published_at timestamptz DEFAULT now()", "(now())", &[]),
];

/// Creates the tables, and returns each one's `[[outbox]]` with the printed keys, and the sentences before those.
fn propose(scene: &Scene, relays: &[Relay]) -> Vec<(String, String)> {
    scene.create_topic("order", 1, &[]);
    scene.publisher_setting("timezone", "'Asia/Tokyo'");
    scene.sql.run("CREATE TYPE progress AS ENUM ('Published')");
    let (role, topic) = (scene.server.publisher_name(), scene.topic("order"));
    let mut tables = Vec::new();
    for (n, (columns, rows, _)) in relays.iter().enumerate() {
        scene.sql.run(&format!(
            "SET ROLE {role};
             CREATE TABLE t{n} (aggregate_id text, {columns}, seq serial PRIMARY KEY, payload jsonb, event_id uuid, created_at timestamptz DEFAULT now());
             INSERT INTO t{n} SELECT 'k', * FROM (VALUES {rows}) v; RESET ROLE"
        ));
        tables.push(format!(
            "[[outbox]]\ntable = 't{n}'\ntopic = '{topic}'\ncolumns = {{ aggregate_type = false, aggregate_version = false, \
             event_type = false, schema_version = false, headers = false, occurred_at = 'created_at' }}\n"
        ));
    }
    let found = check(scene.walpost().outbox(tables.concat()), 0);
    let mut proposals = Vec::new();
    for (n, ((columns, _, words), table)) in relays.iter().zip(tables).enumerate() {
        let subject = format!("public.t{n}");
        let one = found
            .iter()
            .find(|one| one["id"] == "table.relay" && one["subject"] == *subject);
        assert_eq!(one.is_none(), words.is_empty(), "{columns}: {one:?}");
        let parts = one.iter().flat_map(|one| [&one["message"], &one["fix"]]);
        let text: String = parts.filter_map(Value::as_str).collect();
        assert!(words.iter().all(|word| text.contains(word)), "{text}");
        if let Some((sentences, keys)) = text.split_once('\n') {
            proposals.push((format!("{table}{keys}\n"), sentences.to_owned()));
        }
    }
    proposals
}

#[test]
fn confirmed_keys_select_the_counted_rows_and_mark_them() {
    let scene = Scene::new();
    for (n, (outbox, sentences)) in propose(&scene, CONFIRMED).iter().enumerate() {
        let keys: toml::Table = outbox.parse().expect("TOML");
        let key = |name: &str| keys["outbox"][0][name].as_str().expect("a key");
        let (unsent, mark_sent) = (key("unsent"), key("mark_sent"));
        let count = format!("SELECT count(*) FROM t{n} WHERE ({unsent}) IS NOT FALSE");
        let counted = format!("it has {} unsent row", scene.sql.number(&count));
        assert!(sentences.contains(&counted), "{sentences} {outbox}");
        scene
            .sql
            .run(&format!("UPDATE t{n} SET {mark_sent} WHERE {unsent}"));
        assert_eq!(scene.sql.number(&count), 0, "{outbox}");
    }
    let found = check(scene.walpost().outbox("[[outbox]]\ntable = 't2'\n"), 3);
    assert!(super::fix(&found, "table.relay").contains("is_sent = true"));
}

#[test]
fn unclear_rows_get_a_question_that_init_does_not_pass() {
    let scene = Scene::new();
    let proposals = propose(&scene, UNCLEAR);
    for (outbox, _) in &proposals {
        assert!(outbox.contains("\nunsent = \"YOUR_ANSWER\"\n"), "{outbox}");
    }
    let refused = scene.walpost().outbox(&proposals[0].0).command(&["init"]);
    refused.expect(1, &["your_answer"]);
}
