//! The same requests through the command and HTTP, for a publisher and a consumer that share a file.

use serde_json::{Value, json};

use crate::harness::{Scene, Walpost, until};

#[derive(Clone, Copy, PartialEq)]
enum For {
    Both,
    Publisher,
    Consumer,
}

/// The owners, the request, whether it is accepted, the rows that it changes, and words of its result.
const CASES: &[(For, &str, bool, &str, &str)] = &[
    (For::Both, "replay 1", true, "1 replaying", "-event-1"),
    (
        For::Both,
        "replay 2",
        false,
        "",
        "is held and waits behind 1",
    ),
    (For::Both, "replay 3", false, "", "it is resolved"),
    (For::Both, "replay 99", false, "", "no dead letter 99"),
    (
        For::Both,
        "ignore 2",
        true,
        "2 ignored",
        "1 ignored event never failed",
    ),
    (For::Both, "ignore 4", false, "", "it is ignored"),
    (
        For::Both,
        "ignore --key a",
        true,
        "1 ignored, 2 ignored",
        "\"never_failed\":1",
    ),
    (For::Publisher, "replay 4", false, "", "it is ignored"),
    (
        For::Publisher,
        "ignore 5",
        true,
        "5 ignored",
        "dead-letters ignore 6 --reason withdrawn",
    ),
    (For::Publisher, "resend 2", false, "", "it is held"),
    (
        For::Publisher,
        "resend 3 --from-table",
        true,
        "7 replaying t",
        "\"resend_of\":3",
    ),
    (For::Publisher, "resend 4", true, "7 replaying", "-event-4"),
    (For::Consumer, "replay 4", true, "4 replaying", "-event-4"),
    (
        For::Consumer,
        "replay --status dead",
        true,
        "1 replaying",
        "list --code version_late",
    ),
    (For::Consumer, "replay 5", true, "5 replaying", "-event-5"),
    (
        For::Consumer,
        "ignore 5",
        true,
        "5 ignored",
        "still waits for it",
    ),
];

/// Gives both owners the same numbers for different events.
fn reset(scene: &Scene) {
    let tag = &scene.tag;
    let rows = "(VALUES (1, 'a', 'dead', 'x', NULL), (2, 'a', 'held', NULL, 1), (3, 'b', 'resolved', 'x', NULL),
        (4, 'c', 'ignored', 'x', NULL), (5, 'd', 'dead', 'version_late', NULL)) AS r (n, key, status, code, behind)";
    scene.sql.run(&format!(
        r#"DELETE FROM walpost.dead_letter; DELETE FROM walpost.consumer_dead_letter; DELETE FROM walpost.audit_log;
        SELECT setval('walpost.dead_letter_id_seq', 1, false), setval('walpost.consumer_dead_letter_id_seq', 1, false);
        INSERT INTO walpost.dead_letter (slot, outbox, life, position_lsn, position_ordinal, event_id, key, status, held_behind)
        SELECT '{tag}', 'public.outbox', 1, '0/1', n, 'slot-event-' || n, key::bytea, status, behind FROM {rows};
        INSERT INTO walpost.dead_letter (slot, outbox, event_id, status, error_class) VALUES ('{tag}', '', 'slot-event-5', 'dead', 'resend');
        INSERT INTO walpost.consumer_dead_letter (consumer, partition, "offset", headers, record_at, event_id, key, status, error_code, held_behind)
        SELECT '{tag}', 0, n, '[]', now(), 'consumer-event-' || n, key::bytea, status, code, behind FROM {rows}"#
    ));
}

/// The changed dead letters of the publisher, and those of the consumer.
fn changes(scene: &Scene) -> [String; 2] {
    [
        ", from_table) FROM walpost.dead_letter",
        ") FROM walpost.consumer_dead_letter",
    ]
    .map(|rest| {
        let text = format!(
            "SELECT concat_ws(' ', id, status{rest} WHERE acted_by IS NOT NULL ORDER BY id"
        );
        scene.sql.column(&text).join(", ")
    })
}

/// Sends the request that a command line means. Each selection has two dead letters.
fn post(walpost: &Walpost, line: &str, query: &str) -> (u16, String) {
    let mut body = json!({"reason": "x"});
    let path = match Vec::from_iter(line.split(' '))[..] {
        [verb, id] => format!("{id}/{verb}"),
        [verb, id, "--from-table"] => {
            body["from_table"] = true.into();
            format!("{id}/{verb}")
        }
        [verb, flag, value] => {
            body["select"][&flag[2..]] = value.into();
            body["expect"] = 2.into();
            verb.into()
        }
        _ => panic!("{line}"),
    };
    let headers = [("Content-Type", "application/json"), ("X-User", "ann")];
    walpost.post(
        &format!("/api/dead-letters/{path}{query}"),
        &headers,
        &body.to_string(),
    )
}

fn consumer_section(name: &str) -> String {
    format!(
        "[[consumer]]\nname = '{name}'\ntopic = '{name}'\nfrom = 'earliest'\nfunction = 'public.f'\nversion = 'v'\nversion_gaps = 'hold'\n"
    )
}

fn shared_file(scene: &Scene) -> Walpost {
    let mut walpost = scene.walpost();
    walpost.init();
    scene
        .sql
        .run("CREATE FUNCTION public.f(walpost.event) RETURNS void LANGUAGE sql AS ''");
    walpost.outbox(consumer_section(&scene.tag) + "[[outbox]]\ntable = 'public.outbox'\n");
    walpost
}

#[test]
fn ignoring_a_selection_names_recent_retries_and_takes_stuck_ones() {
    let scene = Scene::new();
    let walpost = shared_file(&scene);
    for (table, since, owner) in [
        ("dead_letter", "last_failed_at", &[][..]),
        (
            "consumer_dead_letter",
            "replaying_since",
            &["--consumer", &scene.tag],
        ),
    ] {
        let retry_began = |ago: &str| {
            scene.sql.run(&format!(
                "UPDATE walpost.{table} SET status = 'replaying', {since} = now() - interval '{ago}' WHERE id = 1"
            ));
        };
        let open = format!(
            "SELECT id FROM walpost.{table} WHERE key = 'a' AND status <> 'ignored' ORDER BY id"
        );
        for selection in [&["--all"][..], &["--key", "a"]] {
            let words = [&["dead-letters", "ignore", "--reason=x"], owner, selection].concat();
            let refusal = "dead letter 1 cannot be ignored: it is replaying";
            reset(&scene);
            retry_began("0 s");
            let first = walpost.command(&words);
            first.expect(1, &["dead letter 2: ignored", refusal]);
            walpost.command(&words).expect(1, &[refusal]);
            assert_eq!(scene.sql.column(&open), ["1"]);
            retry_began("61 s");
            let later = walpost.command(&words);
            later.expect(0, &["dead letter 1: ignored", "is given up too"]);
            assert_eq!(scene.sql.column(&open), [""; 0]);
        }
    }
}

#[test]
fn command_and_http_do_the_same_for_both_owners() {
    let scene = Scene::new();
    let tag = &scene.tag;
    let mut walpost = shared_file(&scene);
    walpost.allow_changes();
    walpost.set("http.user_header", "X-User");
    // Without slot and topic the processes serve HTTP, but send nothing.
    scene.drop_slot();
    walpost.exits_on_stop = false;
    for owner in [For::Publisher, For::Consumer] {
        let is_consumer = owner == For::Consumer;
        let command = |line: &str| {
            let mut words = vec!["dead-letters"];
            words.extend(line.split(' ').chain(["--json"]));
            words.extend(line.starts_with("ignore").then_some("--reason=x"));
            words.extend(["--consumer", tag].iter().filter(|_| is_consumer));
            walpost.command(&words)
        };
        let run_cases = |send: &dyn Fn(&str, bool) -> String| {
            for &(owners, line, is_accepted, changed, words) in CASES {
                if owners != For::Both && owners != owner {
                    continue;
                }
                reset(&scene);
                let result = send(line, is_accepted);
                assert!(
                    result.contains(words) && result.contains(tag),
                    "{line}: {result}"
                );
                let mut expected = [""; 2];
                expected[usize::from(is_consumer)] = changed;
                assert_eq!(changes(&scene), expected, "{line}");
            }
        };
        run_cases(&|line, is_accepted| {
            if let Some(id) = line.split(' ').nth(1).filter(|id| id.len() == 1) {
                let offers = command(&format!("list {id}")).json()[0]["actions"].take();
                let is_offered = |it: &Value| it["verb"].as_str() == line.split(' ').next();
                assert_eq!(
                    offers.as_array().unwrap().iter().any(is_offered),
                    is_accepted,
                    "{line}"
                );
            }
            command(line).expect(i32::from(!is_accepted), &[]).out
        });
        let _run = walpost.spawn(&[if is_consumer { "consume" } else { "run" }]);
        until("it lists dead letters", 60, || {
            walpost.get("/api/dead-letters").filter(|it| it.0 == 200)
        });
        run_cases(&|line, is_accepted| {
            for other in ["?consumer=other", "?slot=other"] {
                assert_eq!(post(&walpost, line, other).0, 400, "{line}");
            }
            let (code, text) = post(&walpost, line, "");
            assert_eq!(code == 200, is_accepted, "{line}: {text}");
            let signed = r#"SELECT bool_and(detail @> '{"by": "ann", "client": "127.0.0.1"}') FROM walpost.audit_log"#;
            assert_eq!(
                scene.sql.value(signed).as_deref(),
                is_accepted.then_some("t"),
                "{line}"
            );
            text
        });
    }
}

#[test]
fn listed_ids_reopen_nothing_and_accept_no_risk_by_themselves() {
    let scene = Scene::new();
    let mut walpost = shared_file(&scene);
    walpost.allow_changes();
    let _run = walpost.spawn(&["consume"]);
    until("it lists dead letters", 60, || {
        walpost.get("/api/dead-letters").filter(|it| it.0 == 200)
    });
    for (select, expect, code, changed) in [
        (json!({}), None, 200, "1 replaying"),
        (json!({"status": "dead"}), Some(3), 409, ""),
        (json!({"status": "dead"}), Some(2), 200, "1 replaying"),
        (json!({"code": "version_late"}), None, 200, "5 replaying"),
        (json!({"status": "ignored"}), None, 200, "4 replaying"),
        (json!({"id": 1}), None, 400, ""),
    ] {
        reset(&scene);
        let body = json!({"listed": [1, 4, 5], "select": select, "expect": expect}).to_string();
        let headers = [("Content-Type", "application/json")];
        let answer = walpost.post("/api/dead-letters/replay", &headers, &body);
        assert_eq!(answer.0, code, "{body}: {}", answer.1);
        assert_eq!(changes(&scene), ["", changed], "{body}");
    }
}

#[test]
fn the_confirmation_is_for_the_dead_letters_that_it_has_counted() {
    let scene = Scene::new();
    let walpost = shared_file(&scene);
    reset(&scene);
    let mut ignore = walpost.spawn_in_shell(
        "PATH=$PATH:/usr/bin:/bin; mkfifo typed; exec 3<>typed; \
         exec script -qec 'walpost --config walpost.toml dead-letters ignore --key a --reason x' /dev/null <&3",
    );
    until("the question", 60, || {
        ignore.assert_alive();
        ignore.out().contains("1 of the 2 selected").then_some(())
    });
    // As many match as before, but one of them is another.
    scene.sql.run(
        "DELETE FROM walpost.dead_letter WHERE id = 2; UPDATE walpost.dead_letter SET key = 'a' WHERE id = 5",
    );
    std::fs::write(walpost.file().with_file_name("typed"), "yes\n").unwrap();
    ignore.expect_end(1, &[], 60);
    assert_eq!(changes(&scene), ["1 ignored", ""]);
}

#[test]
fn another_owner_of_a_number_is_named_on_every_version() {
    let scene = Scene::new();
    let tag = &scene.tag;
    let mut walpost = shared_file(&scene);
    reset(&scene);
    let ignored = walpost.command(&["dead-letters", "ignore", "2", "--reason=x"]);
    let ignored = ignored.expect(0, &[&format!("(slot {tag}, event slot-event-2)")]);
    let hint = ignored.err.split('`').nth(1).expect("a command");
    walpost.in_shell(hint).expect(0, &["consumer-event-2"]);
    walpost
        .command(&["dead-letters", "list"])
        .expect(0, &[&format!("consumer {tag} has 3 open")]);

    walpost.outbox(consumer_section("other") + &consumer_section(tag));
    scene
        .sql
        .run("UPDATE walpost.consumer_dead_letter SET event_id = 'slot-event-3' WHERE id = 3");
    let words = [
        "dead letter 1 is another event",
        "2 replaying, 1 failed or refused",
    ];
    walpost
        .command(&["dead-letters", "resend", "1", "3", "6"])
        .expect(1, &words);
}
