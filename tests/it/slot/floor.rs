//! An automatic recovery searches only above its floor, and a later check reads the older rows.

use regex::Regex;

use crate::harness::{Run, Scene, Walpost, kafka::Kafka, postgres::Cluster, sql::Sql, until};

/// No old row has this number.
const HOLE: i64 = 500;

const IS_CLEANUP_HELD: &str =
    "SELECT 1 FROM walpost.proof('outbox', '0', 'seq') WHERE published_xid IS NULL";

struct Aged {
    walpost: Walpost,
    scene: Scene,
    cluster: Cluster,
}

impl Aged {
    /// The table has 3,000 old rows, which count as published.
    fn new() -> Aged {
        let cluster = Cluster::start("autovacuum = off");
        let scene = Scene::on(cluster.server.clone(), Kafka::shared());
        let mut walpost = scene.ready(1);
        walpost.set("postgres.auto_recover", true);
        walpost.exits_on_stop = false;
        let aged = Aged {
            walpost,
            scene,
            cluster,
        };
        aged.add_old_rows(3000);
        let hole = format!("DELETE FROM outbox WHERE seq = {HOLE}");
        aged.scene.sql.run(&hole);
        aged.leave_horizons();
        aged
    }

    fn add_old_rows(&self, rows: u64) {
        let insert = self.scene.rows("old", rows, 0);
        self.scene
            .sql
            .run(&format!("SELECT walpost.quiet(); {insert}"));
    }

    /// Each start of a publisher writes one, as each minute does.
    fn leave_horizons(&self) {
        let newest = "SELECT count(*) FROM walpost.mark WHERE takers IS NOT NULL";
        for _ in 0..2 {
            let before = self.scene.sql.number(newest);
            let mut run = self.scene.started(&self.walpost);
            until("the horizon of the take-over", 60, || {
                (self.scene.sql.number(newest) > before).then_some(())
            });
            self.scene.wait_confirmed(60);
            run.stop(0);
        }
    }

    /// Returns an open transaction without an id, and the number that it has taken.
    fn take_number(&self) -> (Sql, i64) {
        let slow = Sql::new(self.scene.server.superuser(&self.scene.tag));
        // A call that writes the sequence to the WAL gives its transaction an id.
        let number = until("a number without a transaction id", 60, || {
            slow.run("ROLLBACK; BEGIN");
            let number = slow.number("SELECT nextval('outbox_seq_seq')");
            let xid = slow.value("SELECT pg_current_xact_id_if_assigned()");
            xid.is_none().then_some(number)
        });
        (slow, number)
    }

    fn fail_over(&mut self) -> Run {
        self.cluster.fail_over(Some(&self.scene.tag));
        self.walpost.start()
    }

    fn wait_published(&self, id: &str) {
        until("the event is published", 60, || {
            let records = self.scene.records();
            records.iter().any(|it| it.event_id() == id).then_some(())
        });
    }

    /// A recovery has ended, and the stream delivers.
    fn wait_flowing(&self) {
        self.walpost.wait_ready();
        self.wait_published(&self.scene.insert("new", 1)[0]);
    }
}

#[test]
fn a_row_below_the_floor_is_named_kept_and_published_on_request_on_every_version() {
    let mut aged = Aged::new();
    let low = aged.scene.insert_row(&[("seq", &HOLE.to_string())]);
    let in_gap = aged.scene.insert("a", 1);
    let mut run = aged.fail_over();
    aged.wait_published(&in_gap[0]);
    aged.wait_flowing();
    let Aged { walpost, scene, .. } = &aged;
    scene.wait_confirmed(60);
    assert!(scene.sql.value(IS_CLEANUP_HELD).is_some());
    run.stop(0);

    let mut run = walpost.start();
    run.wait_says("has found 1 row (seq 500)", 60);
    assert_eq!(scene.records().len(), 2);
    assert!(scene.sql.value(IS_CLEANUP_HELD).is_some());
    until("the metric names the row", 60, || {
        (walpost.metric("walpost_later_check_found_row", "public.outbox")? == 500.0).then_some(())
    });
    walpost
        .command(&["status"])
        .expect(0, &["old rows may be unpublished", "seq 500"]);

    let question = walpost.command(&["recover"]).expect(2, &["seq 500"]);
    let offer = Regex::new("`(walpost recover --since [^`]*)`").unwrap();
    let offer = &offer.captures(&question.err).expect("an offer")[1];
    walpost
        .in_shell(&format!("{offer} --detach"))
        .expect(0, &[]);
    aged.wait_published(&low);
    let checks = "SELECT count(later_check) FROM walpost.backfill";
    assert_eq!(scene.sql.number(checks), 0);
}

#[test]
fn a_second_failover_keeps_the_first_check_and_an_operator_accepts_an_updated_row() {
    let mut aged = Aged::new();
    aged.scene
        .sql
        .run("UPDATE outbox SET headers = '{}' WHERE seq = 7");
    let mut run = aged.fail_over();
    aged.wait_flowing();
    run.stop(0);
    // These lie between the two floors, and are newer than the first gap.
    aged.scene.sql.run(&aged.scene.rows("between", 1500, 0));
    aged.leave_horizons();
    let mut run = aged.fail_over();
    aged.wait_flowing();
    let Aged { walpost, scene, .. } = &aged;
    until("the check has read up to the second floor", 60, || {
        scene.sql.value(
            "SELECT 1 FROM walpost.backfill WHERE (later_check ->> 'checked_to')::int > 3000",
        )
    });
    run.wait_says("has found 1 row (seq 7)", 60);

    walpost
        .command(&["recover"])
        .expect(2, &["recover --accept-gap"]);
    walpost
        .command(&["recover", "--accept-gap"])
        .expect(0, &["1 row (seq 7)"]);
    walpost
        .command(&["recover"])
        .expect(0, &["nothing to recover"]);
    until("clean-up may go on", 60, || {
        scene.sql.value(IS_CLEANUP_HELD).is_none().then_some(())
    });
    let old = b"old".to_vec();
    assert!(
        scene
            .records()
            .iter()
            .all(|it| it.key.as_ref() != Some(&old))
    );
}

#[test]
fn a_transaction_that_has_only_taken_a_number_keeps_the_floor_below_it() {
    let mut aged = Aged::new();
    let (slow, number) = aged.take_number();
    aged.add_old_rows(1500);
    aged.leave_horizons();
    slow.run(&aged.scene.row(&[("seq", &number.to_string())]));
    slow.run("COMMIT");

    let mut run = aged.fail_over();
    run.wait_says(&format!("its seq is {number}"), 60);
    let recorded = |column: &str| {
        let text = format!("SELECT {column} FROM walpost.backfill");
        aged.scene.sql.number(&text)
    };
    assert_eq!(recorded("floor ->> 'number'"), 2000);
    // The next attempt of the paused publisher begins there.
    assert_eq!(recorded("search ->> 'from'"), number);
    run.stop(4);
    let pause = ["would begin at an old row", "walpost recover"];
    aged.walpost.command(&["status"]).expect(4, &pause);
}

#[test]
fn a_time_as_the_answer_to_a_pause_makes_clean_up_keep_the_rows_of_the_gap() {
    let mut aged = Aged::new();
    let sql = &aged.scene.sql;
    sql.run("UPDATE outbox SET headers = '{}' WHERE seq = 1");
    let time = sql.value("SELECT now()").expect("a time");
    aged.scene.insert("a", 1);
    let mut run = aged.fail_over();
    run.wait_says("would begin at an old row", 60);
    let is_kept = "SELECT 1 FROM walpost.covered, outbox
        WHERE aggregate_id = 'a' AND outbox.xmin::text::bigint < since_xid::text::bigint";
    assert!(aged.scene.sql.value(is_kept).is_none());
    aged.walpost
        .command(&["recover", "--since", &time, "--detach"])
        .expect(0, &[]);
    assert!(aged.scene.sql.value(is_kept).is_some());
}

#[test]
fn a_publisher_that_stops_while_it_awaits_a_missing_number_names_the_others() {
    let mut aged = Aged::new();
    aged.scene.insert("a", 3);
    aged.scene.sql.run("DELETE FROM outbox WHERE seq = 3002");
    aged.cluster.fail_over(Some(&aged.scene.tag));
    let _open = aged.take_number();
    let mut run = aged.walpost.start();
    aged.wait_flowing();
    run.stop(0);
    let log = run.log();
    for words in ["recovered automatically", "no row for seq 3002"] {
        assert!(log.contains(words), "{log}");
    }
}

#[test]
fn accepting_another_gap_names_the_later_check_that_it_ends() {
    let mut aged = Aged::new();
    let mut run = aged.fail_over();
    aged.wait_flowing();
    run.stop(0);
    aged.scene.drop_slot();
    aged.walpost
        .command(&["recover", "--accept-gap"])
        .expect(0, &["The later check of public.outbox", "It ends here"]);
}

#[test]
fn check_says_what_a_failover_costs_a_large_table_without_a_floor() {
    let scene = Scene::new();
    let mut walpost = scene.ready(1);
    walpost.set("postgres.auto_recover", true);
    scene.sql.run(
        "ALTER TABLE outbox SET (autovacuum_enabled = off); ALTER TABLE outbox ALTER seq SET CACHE 20;
         UPDATE pg_class SET reltuples = 1e8 WHERE oid = 'outbox'::regclass",
    );
    let cost = ["about 100,000,000 rows", "3 min", "without a cache"];
    walpost.command(&["check"]).expect(0, &cost);
    scene.sql.run("ALTER TABLE outbox ALTER seq SET CACHE 1");
    walpost.command(&["check"]).expect(0, &["fill column seq"]);
    scene.insert("a", 1);
    walpost
        .command(&["check", "--all"])
        .expect(0, &["wait only for its recent rows"]);
}
