//! Killed at each place where something changes: between any two statements that do, and while
//! records are sent. Whatever was left behind, the next command makes it whole.

use crate::harness::{
    Run, Scene, Walpost,
    kafka_server::Breakable,
    postgres::Server,
    proxy::{Proxy, Side},
    sql::Sql,
    until, uuid,
};

/// Words of each statement of `init` that changes something, in their order.
const INIT: &[&str] = &[
    "CREATE TABLE public.outbox",
    "CREATE PUBLICATION",
    "CREATE SCHEMA walpost",
    "SET confirmed_lsn = w.lsn",
    "SET turn = ",
    "INTO walpost.slot AS s (slot, state, group_name, life",
    "INTO walpost.mark",
    "CREATE_REPLICATION_SLOT",
    SEQUENCE,
    "slot, state, group_name, system_identifier",
    "SET init_options",
    "UPDATE walpost.covered SET above",
];

/// The same for a publisher that publishes rows of the table first.
const ROWS: &[&str] = &[
    "life = greatest(life + 1, (SELECT",
    "SET search = ",
    "SET first = ",
    "COPY (SELECT",
    "SET reached = ",
    "SET read_to = ",
];

const DROP: &str = "pg_drop_replication_slot";

/// PostgreSQL 14 has no such statement.
const SEQUENCE: &str = "CREATE UNLOGGED SEQUENCE";

const RECOVER: &[&str] = &[
    "SET confirmed_lsn = w.lsn",
    "SET turn = ",
    "INTO walpost.slot AS s (slot, state, group_name, life",
    DROP,
    "INTO walpost.mark",
    "CREATE_REPLICATION_SLOT",
    SEQUENCE,
    "slot, state, group_name, system_identifier",
];

const UNINSTALL: &[&str] = &[
    "pg_drop_replication_slot(slot_name)",
    "DROP PUBLICATION",
    "DROP SEQUENCE",
    "DELETE FROM walpost.slot",
];

const TAKE_OVER: &[&str] = &[
    "hashtext('walpost.slot')",
    "hashtext('walpost'), ",
    "epoch = epoch + 1, updated_at",
    "INTO walpost.mark",
    "START_REPLICATION",
];

/// What a publisher writes all along: each of them is made up for by the next one.
const NOTES: &[&str] = &[
    "confirmed_lsn = coalesce(",
    "holder = NULL",
    "INTO walpost.passed",
    "DELETE FROM walpost.idempotency_key",
];

const SIDES: [Side; 2] = [Side::Before, Side::After];

/// A scene whose publisher comes to PostgreSQL, and to Kafka, by ways that can be cut.
struct Place<'a> {
    scene: Scene,
    walpost: Walpost,
    proxy: Proxy,
    kafka: &'a Breakable,
}

impl<'a> Place<'a> {
    fn new(kafka: &'a Breakable) -> Place<'a> {
        let scene = Scene::behind(kafka);
        let proxy = Proxy::new(scene.server.socket_address());
        let mut walpost = scene.walpost();
        let url = scene.server.url_at("127.0.0.1", proxy.port, &scene.tag);
        // Event ids are to be seen on the wire.
        walpost.set("postgres.url", url);
        scene.create_topic("order", 1, &[]);
        Place {
            scene,
            walpost,
            proxy,
            kafka,
        }
    }

    fn kill_at(&self, command: &[&str], words: &str, side: Side) {
        self.proxy.trap(words, side);
        self.kill(command, &self.proxy, words);
    }

    /// Where a record with this event is sent.
    fn kill_at_event(&self, command: &[&str], id: &str, side: Side) {
        self.kafka.proxy().trap(id, side);
        self.kill(command, self.kafka.proxy(), id);
    }

    fn kill(&self, command: &[&str], at: &Proxy, words: &str) {
        let mut victim: Run = self.walpost.spawn(command);
        until(format_args!("{command:?} comes to {words:?}"), 60, || {
            if at.is_sprung() {
                return Some(());
            }
            victim.assert_alive();
            None
        });
        victim.kill();
        at.reset_swallowed();
    }

    fn state(&self) -> Option<String> {
        let has = "SELECT to_regclass('walpost.slot')";
        self.scene.sql.value(has)?;
        self.scene.sql.value("SELECT state FROM walpost.slot")
    }

    /// Everything that changes something was among the places.
    fn is_whole(&self, places: &[&[&str]]) {
        let changes = [
            "INSERT INTO",
            "UPDATE walpost",
            "DELETE FROM",
            "CREATE",
            "DROP",
            "ALTER",
            "pg_drop_replication_slot",
            "REPLICATION_SLOT",
            "START_REPLICATION",
        ];
        let known = |text: &str| {
            places
                .iter()
                .any(|list| list.iter().any(|words| text.contains(words)))
        };
        let seen = self.proxy.statements();
        // What becomes of letters has tests of its own.
        let of_letters =
            |text: &str| text.contains("walpost.dead_letter") || text.contains("walpost.audit_log");
        let missed: Vec<_> = seen
            .iter()
            .filter(|text| changes.iter().any(|word| text.contains(word)))
            .filter(|text| !known(text) && !of_letters(text))
            .collect();
        assert!(
            !seen.is_empty() && missed.is_empty(),
            "nothing was killed at {missed:?}"
        );
    }

    /// One slot, and it is ready.
    fn is_ready(&self) {
        assert_eq!(self.state().as_deref(), Some("ready"));
        let text = format!(
            "SELECT slot_name FROM pg_replication_slots WHERE database = '{}'",
            self.scene.tag
        );
        assert_eq!(self.scene.sql.column(&text), [self.scene.tag.as_str()]);
    }
}

/// Before each of these places, and after the last one: after one is before the next.
fn each(places: &[&'static str]) -> impl Iterator<Item = (&'static str, Side)> {
    let last = places.last().map(|words| (*words, Side::After));
    let has_sequence = Server::shared().admin().number("SHOW server_version_num") >= 150_000;
    let reached = places
        .iter()
        .filter(move |words| has_sequence || **words != SEQUENCE);
    let before = reached.map(|words| (*words, Side::Before));
    share(before.chain(last))
}

/// The places are the same on every version. So where all versions are tested, one has all of them, and the others
/// a quarter each. CI has time for one quarter only.
fn share<T>(places: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    let quarter = std::env::var("WALPOST_TEST_QUARTER").ok();
    let quarter = quarter.map(|text| text.parse().expect("0 to 3"));
    let step = if quarter.is_some() { 4 } else { 1 };
    places.into_iter().skip(quarter.unwrap_or(0)).step_by(step)
}

#[test]
fn init_killed_at_any_of_its_changes_is_made_whole_by_the_next_on_every_version() {
    let kafka = Breakable::take();
    for (index, (words, side)) in each(INIT).enumerate() {
        println!("{side:?} {words:?}");
        let place = Place::new(&kafka);
        let (scene, walpost) = (&place.scene, &place.walpost);
        let (mut init, mut wanted) = (vec!["init", "--create-table"], Vec::new());
        // Every other time the table has a row already. The flag adds one statement, which records it.
        if words == "SET init_options" || (index % 2 == 1 && words != INIT[INIT.len() - 1]) {
            scene.create_table("jsonb");
            wanted = scene.insert("a", 1);
            init.push("--include-existing");
        }
        place.kill_at(&init, words, side);
        // The slot is all that an event needs, once it is ready.
        match place.state().as_deref() {
            // The request was stored with the slot. A new row would come twice: by the backfill, and by the stream.
            Some("ready") if !wanted.is_empty() => {
                init.retain(|word| *word != "--include-existing")
            }
            Some("ready") => wanted.extend(scene.insert("a", 1)),
            _ => {
                let is_half_a_schema = words.starts_with("SET version") || words.contains("SCHEMA");
                let refused = walpost.run_to_end();
                let code = if is_half_a_schema && refused.code == Some(2) {
                    2
                } else {
                    4
                };
                refused.expect(code, &["walpost init"]);
            }
        }
        walpost.command(&init).expect(0, &[]);
        place.is_ready();
        place.is_whole(&[INIT, &[DROP]]);
        let _run = scene.started(walpost);
        wanted.extend(scene.insert("a", 2));
        scene.wait_confirmed(60);
        let arrived = scene.records();
        let arrived: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
        assert_eq!(arrived, wanted, "killed {side:?} {words:?}");
    }
}

#[test]
fn recover_killed_at_any_place_misses_nothing_on_every_version() {
    let kafka = Breakable::take();
    for (words, side) in each(RECOVER) {
        let (place, _) = with_gap(&kafka);
        let (scene, walpost) = (&place.scene, &place.walpost);
        place.kill_at(&["recover"], words, side);
        scene.insert("a", 1);
        if place.state().as_deref() != Some("ready") || words == RECOVER[0] {
            walpost.run_to_end().expect(4, &["walpost recover"]);
        }
        walpost.command(&["recover"]).expect(0, &[]);
        place.is_ready();
        // The temporary copy of a valid slot ends with its session.
        place.is_whole(&[RECOVER, &["SLOT \"walpost_recover_"]]);
        let _run = scene.started(walpost);
        scene.insert("a", 1);
        println!("{side:?} {words:?}: {}", scene.judge(7));
    }
}

#[test]
fn uninstall_killed_at_any_of_its_changes_is_finished_by_the_next() {
    let kafka = Breakable::take();
    let place = Place::new(&kafka);
    // Not by the proxy, which is to see the statements of `uninstall` alone.
    let (scene, walpost) = (&place.scene, &place.scene.walpost());
    // Forced, because an event waits in the slot.
    let uninstall = ["uninstall", "--yes"];
    let mut wanted = Vec::new();
    let mut publishes = |ids: Vec<String>| {
        wanted.extend(ids);
        let mut run = scene.started(walpost);
        scene.wait_confirmed(60);
        run.stop(0);
        scene.wait_no_walsender();
    };
    walpost.init();
    for (words, side) in each(UNINSTALL) {
        println!("{side:?} {words:?}");
        let unpublished = scene.insert("a", 1);
        place.kill_at(&uninstall, words, side);
        if words == UNINSTALL[0] {
            publishes(unpublished);
        } else if side == Side::After {
            walpost.run_to_end().expect(4, &["walpost init"]);
        } else {
            walpost.run_to_end().expect(4, &["walpost recover"]);
            let recover = walpost.command(&["recover", "--dry-run"]);
            match words {
                "DROP PUBLICATION" => recover.expect(0, &["would publish"]),
                _ => recover.expect(4, &["CREATE PUBLICATION"]),
            };
        }
        walpost.command(&uninstall).expect(0, &[]);
        assert_eq!((scene.slot(), place.state()), (None, None));
        assert!(scene.sql.rows("SELECT 1 FROM pg_publication").is_empty());
        walpost.init();
        place.is_ready();
        publishes(scene.insert("a", 1));
    }
    place.is_whole(&[UNINSTALL]);
    let arrived = scene.records();
    let arrived: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
    assert_eq!(arrived, wanted);
}

#[test]
fn skip_killed_before_or_after_it_moves_the_slot_passes_its_transaction_and_no_other() {
    const ADVANCE: &str = "pg_replication_slot_advance";
    let kafka = Breakable::take();
    let place = Place::new(&kafka);
    let (scene, walpost) = (&place.scene, &place.walpost);
    walpost.init();
    scene.undecodable_type();
    scene.insert_row(&[("bad", "'7'")]);
    let wanted = scene.insert("a", 2);
    let named = || {
        let mut run = walpost.start();
        run.wait_says("walpost skip --transaction ", 60);
        run.kill();
        scene.wait_no_walsender();
        run.named_transaction()
    };
    let at = named();
    let skip = ["skip", "--transaction", &at, "--reason", "broken"];
    let is_passed_when_killed = |side| {
        place.kill_at(&skip, ADVANCE, side);
        scene.wait_no_walsender();
        scene.confirmed() > at.parse().expect("an LSN")
    };
    let letters = "SELECT error_class || ' ' || position_lsn FROM walpost.dead_letter";
    let letter = [format!("skipped {at}")];

    assert!(!is_passed_when_killed(Side::Before));
    assert_eq!(scene.sql.column(letters), letter);
    assert_eq!(named(), at, "the letter alone passes nothing");

    // The first advance fails if the server has not let go of the slot yet.
    until("the next skip moves the slot", 60, || {
        is_passed_when_killed(Side::After).then_some(())
    });
    walpost.command(&skip).expect(1, &["is already after it"]);
    let _run = scene.started(walpost);
    scene.wait_confirmed(60);
    let arrived = scene.records();
    let arrived: Vec<_> = arrived.iter().map(|record| record.event_id()).collect();
    assert_eq!(arrived, wanted);
    assert_eq!(scene.sql.column(letters), letter);
}

#[test]
fn a_publisher_killed_while_it_publishes_the_table_goes_on_from_there_on_every_version() {
    let kafka = Breakable::take();
    let finish = |place: &Place, killed: &str| {
        let (scene, walpost) = (&place.scene, &place.walpost);
        scene.insert("a", 1);
        let _run = scene.started(walpost);
        scene.insert("a", 1);
        println!("{killed}: {}", scene.judge(7));
    };
    for (words, side) in each(ROWS) {
        let (place, _) = with_gap(&kafka);
        place.walpost.command(&["recover"]).expect(0, &[]);
        place.kill_at(&["run"], words, side);
        finish(&place, &format!("{side:?} {words:?}"));
        // `init` and `recover` came by the same way.
        place.is_whole(&[INIT, RECOVER, TAKE_OVER, NOTES, ROWS]);
    }
    for side in share(SIDES) {
        let (place, late) = with_gap(&kafka);
        place.walpost.command(&["recover"]).expect(0, &[]);
        place.kill_at_event(&["run"], &late[1], side);
        finish(&place, &format!("{side:?} the second row was sent"));
    }
}

/// Two rows published, two not, then somebody creates the slot again, and one more.
fn with_gap(kafka: &Breakable) -> (Place<'_>, Vec<String>) {
    let place = Place::new(kafka);
    let (scene, walpost) = (&place.scene, &place.walpost);
    walpost.init();
    let mut run = scene.started(walpost);
    scene.insert("a", 2);
    scene.wait_confirmed(60);
    run.stop(0);
    let mut late = scene.insert("a", 2);
    scene.drop_slot();
    // With two-phase decoding, so that `recover` has to replace the slot.
    scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{}', 'pgoutput', false, true)",
        scene.tag
    ));
    late.extend(scene.insert("a", 1));
    (place, late)
}

#[test]
fn a_publisher_killed_while_it_takes_over_leaves_all_to_the_next_on_every_version() {
    let kafka = Breakable::take();
    let finish = |place: &Place, killed: &str| {
        let (scene, walpost) = (&place.scene, &place.walpost);
        let _run = scene.started(walpost);
        scene.insert("a", 1);
        println!("{killed}: {}", scene.judge(7));
    };
    // Its predecessor was killed too, with rows that nobody heard of.
    let with_rows = || {
        let place = Place::new(&kafka);
        let (scene, walpost) = (&place.scene, &place.walpost);
        walpost.init();
        let mut run = scene.started(walpost);
        scene.insert("a", 3);
        scene.wait_confirmed(60);
        run.kill();
        let ids = scene.insert("a", 3);
        (place, ids)
    };
    for (words, side) in each(TAKE_OVER) {
        let (place, _) = with_rows();
        place.kill_at(&["run"], words, side);
        finish(&place, &format!("{side:?} {words:?}"));
        // `init` came by the same way.
        place.is_whole(&[INIT, TAKE_OVER, NOTES]);
    }
    for side in share(SIDES) {
        let (place, ids) = with_rows();
        place.kill_at_event(&["run"], &ids[1], side);
        finish(&place, &format!("{side:?} the second row was sent"));
    }
}

/// The application, too: with its order or between order and event. A consumer reads on all the time.
#[test]
fn an_order_has_its_effect_once_wherever_its_publisher_is_killed() {
    let rounds = crate::harness::kills();
    let kafka = Breakable::take();
    let place = Place::new(&kafka);
    let (scene, walpost) = (&place.scene, &place.walpost);
    walpost.command(&["init", "--create-table"]).expect(0, &[]);
    let role = scene.server.publisher_name();
    scene.sql.run(&format!(
        "CREATE TABLE placed (n bigint GENERATED ALWAYS AS IDENTITY, id text);
         SET ROLE {role}; CREATE TABLE public.effect (n bigint GENERATED ALWAYS AS IDENTITY, id text);
         CREATE FUNCTION public.on_order(e walpost.event) RETURNS void LANGUAGE sql AS 'INSERT INTO public.effect (id) VALUES ((e).id)'; RESET ROLE"
    ));
    let mut consumer = Walpost::new();
    consumer
        .set("postgres.url", scene.server.url(&scene.tag))
        .set("kafka.brokers", scene.kafka.brokers.as_str())
        .outbox(format!(
            "[[consumer]]\nname = \"{}\"\ntopic = \"{}\"\nfrom = \"earliest\"\nfunction = \"public.on_order\"\n",
            scene.tag,
            scene.topic("order")
        ));
    let mut consuming = consumer.spawn(&["consume"]);
    let place_order = || {
        let id = uuid();
        scene.sql.run(&format!(
            "BEGIN; INSERT INTO placed (id) VALUES ('{id}');
             INSERT INTO outbox (event_id, aggregate_type, aggregate_id, event_type, payload) VALUES ('{id}', 'order', 'a', 'OrderPlaced', '{{}}'); COMMIT"
        ));
        id
    };
    for _ in 0..rounds {
        for begun in ["BEGIN", "BEGIN; INSERT INTO placed (id) VALUES ('never')"] {
            let application = Sql::new(scene.server.superuser(&scene.tag));
            application.run(begun);
            let pid = application.number("SELECT pg_backend_pid()");
            scene
                .sql
                .run(&format!("SELECT pg_terminate_backend({pid}, 60000)"));
        }
        // Killed before Kafka has the record, and before the acknowledgement arrives.
        for side in SIDES {
            place.kill_at_event(&["run"], &place_order(), side);
        }
        let mut run = scene.started(walpost);
        place_order();
        scene.wait_confirmed(60);
        run.kill();
    }
    let _run = scene.started(walpost);
    let placed = scene.sql.column("SELECT id FROM placed ORDER BY n");
    assert_eq!(placed.len(), 3 * rounds);
    scene.wait_confirmed(60);
    let effects = || scene.sql.column("SELECT id FROM effect ORDER BY n");
    until("each order has its effect", 60, || {
        (effects().len() >= placed.len()).then_some(())
    });
    consuming.stop(0);
    assert_eq!(effects(), placed);
}
