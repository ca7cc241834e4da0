//! The recipes of `docs/consume/rebuild.md`, and the erasure of a key from the tables that they leave.

use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::Duration,
};

use walpost::cli::docs::Page;

use crate::harness::{Run, Scene, Walpost, sql::Sql, until};

/// The application's table, and a function that changes an order and writes its event. A NULL total deletes the order.
const APPLICATION: &str = "
    CREATE TABLE public.orders (id text PRIMARY KEY, version bigint NOT NULL, total numeric(12, 2), state text);
    CREATE FUNCTION public.change(key text, amount numeric) RETURNS void LANGUAGE sql AS $$
      WITH changed AS (
        INSERT INTO public.orders AS o VALUES (key, 1, amount, 'open')
        ON CONFLICT (id) DO UPDATE SET version = o.version + 1, total = amount, state = 'changed' RETURNING *)
      INSERT INTO public.outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
      SELECT 'order', id, version, 'OrderChanged', CASE WHEN amount IS NOT NULL THEN to_jsonb(changed) END FROM changed;
      DELETE FROM public.orders WHERE id = key AND amount IS NULL;
    $$;
    CREATE TABLE public.order_view (id text PRIMARY KEY, version bigint NOT NULL, total numeric(12, 2));
    CREATE TABLE public.order_log (event_id uuid PRIMARY KEY, order_id text);
    GRANT ALL ON public.order_view, public.order_log TO PUBLIC";

const VIEW: &str = r#"[[consumer]]
name = "orders-view"
topic = "outbox.event.order"
from = "earliest"
handler = "table"
table = "public.order_view"
version = "aggregate_version"
columns = { id = "key", version = "version", total = "payload->total" }
"#;

const LOG: &str = r#"[[consumer]]
name = "orders-log"
topic = "outbox.event.order"
from = "earliest"
handler = "table"
table = "public.order_log"
columns = { event_id = "id", order_id = "key" }
"#;

/// Returns the code of a section's blocks.
fn blocks<const N: usize>(page: Page, heading: &str) -> [&'static str; N] {
    let blocks = page.section(heading).split("```").skip(1).step_by(2);
    let code = blocks.map(|block| block.split_once('\n').expect("a language").1);
    Vec::from_iter(code).try_into().expect("so many blocks")
}

struct Site {
    scene: Scene,
    publisher: Walpost,
}

impl Site {
    /// Replaces the manual's names by those of the scene.
    fn adapt(&self, text: &str) -> String {
        text.replace("orders-", &format!("{}-", self.scene.tag))
            .replace("outbox.event.order", &self.scene.topic("order"))
            .replace("stock_consumer", self.scene.server.publisher_name())
    }

    fn run(&self, statements: &str) {
        self.scene.sql.run(&self.adapt(statements));
    }

    fn configure(&self, consumers: &[&str]) -> Walpost {
        let mut walpost = self.publisher.twin();
        walpost.outbox(self.adapt(&consumers.concat()));
        walpost
    }

    fn consume(&self, consumers: &[&str]) -> Run {
        self.configure(consumers).spawn(&["consume", "--all"])
    }

    /// Waits until these consumers have applied the events that are committed now.
    #[track_caller]
    fn catch_up(&self, run: &mut Run, names: &[&str]) {
        self.publisher.command(&["drain"]).expect(0, &[]);
        let topic = self.scene.topic("order");
        let end = until("the topic's end", 60, || self.scene.kafka.count(&topic));
        for name in names {
            let reached = self.adapt(&format!(
                "SELECT 1 FROM walpost.consumer_position WHERE consumer = '{name}' AND next_offset >= {end}"
            ));
            until(format_args!("{name} has caught up"), 90, || {
                run.assert_alive();
                self.scene.sql.value(&reached)
            });
        }
    }

    fn rows(&self, table: &str) -> Vec<String> {
        self.scene.sql.column(&format!(
            "SELECT concat_ws(' ', id, version, total, state) FROM public.{table} ORDER BY id"
        ))
    }
}

/// Changes orders 41 to 60, and creates and deletes others, until the sender of `end` is dropped.
fn write_orders(sql: &Sql, end: &Receiver<()>) {
    let mut turn = 0;
    while end.recv_timeout(Duration::from_millis(25)) == Err(RecvTimeoutError::Timeout) {
        turn += 1;
        let (key, total) = match turn % 8 {
            1 => (format!("new-{turn}"), "1".to_owned()),
            5 => (format!("new-{}", turn - 4), "NULL".to_owned()),
            _ => ((41 + turn % 20).to_string(), turn.to_string()),
        };
        sql.run(&format!("SELECT public.change('{key}', {total})"));
    }
}

#[test]
fn tables_are_rebuilt_extended_and_erased_after_topic_and_outbox_have_lost_their_beginning() {
    let scene = Scene::new();
    let publisher = scene.ready(1);
    let site = Site { scene, publisher };
    let Site { scene, publisher } = &site;
    site.run(APPLICATION);
    let _publisher = scene.started(publisher);
    site.run(
        "SELECT public.change(n::text, n) FROM generate_series(1, 60) AS n;
         SELECT public.change('gone', 1); SELECT public.change('gone', NULL)",
    );
    let mut run = site.consume(&[VIEW, LOG]);
    site.catch_up(&mut run, &["orders-view", "orders-log"]);
    run.stop(0);
    scene.kafka.delete_records(&scene.topic("order"), 20);
    site.run(
        "CREATE TABLE public.removed AS SELECT * FROM public.outbox WHERE seq <= 30; DELETE FROM public.outbox WHERE seq <= 30;
         INSERT INTO public.order_view VALUES ('stray', 1, 1)",
    );

    let (keep_writing, end) = channel();
    let application = Sql::new(scene.server.superuser(&scene.tag));
    let writer = thread::spawn(move || write_orders(&application, &end));

    let [snapshot] = blocks(Page::Rebuild, "Publish a snapshot");
    let [create, second, start, swap] = blocks(Page::Rebuild, "Rebuild a table with versions");
    site.run(create);
    let both = site.configure(&[VIEW, second]);
    let mut run = both.spawn_in_shell(&format!("exec {start}"));
    site.catch_up(&mut run, &["orders-view-2"]);
    site.run(snapshot);
    site.catch_up(&mut run, &["orders-view-2"]);
    run.stop(0);
    site.run(swap);
    site.run("DROP TABLE public.order_view_old");
    let view = second.replace("order_view_2", "order_view");

    let [add, create, filler, copy] = blocks(Page::Rebuild, "Add a column to a table of events");
    site.run(add);
    site.run(create);
    let log = LOG.replace(" }", r#", total = "payload->total" }"#);
    let mut run = site.consume(&[&view, &log, filler]);
    site.catch_up(&mut run, &["orders-log-fill"]);
    run.stop(0);
    site.run(copy);

    let mut run = site.consume(&[&view, &log]);
    drop(keep_writing);
    writer.join().expect("no write has failed");
    // Only the first consumer has met this key's tombstone.
    let old_state = "aggregate_id = 'gone' AND payload IS NOT NULL";
    let replay = publisher.command(&["replay", "--where", old_state]);
    replay.expect(0, &["published 1 of 1"]);
    site.catch_up(&mut run, &["orders-view-2", "orders-log"]);
    assert_eq!(site.rows("order_view"), site.rows("orders"));
    let without_total = scene.sql.column(
        "SELECT seq FROM (TABLE public.removed UNION ALL TABLE public.outbox) AS o LEFT JOIN public.order_log AS l USING (event_id)
         WHERE l.event_id IS NULL OR l.total IS DISTINCT FROM (payload->>'total')::numeric ORDER BY seq",
    );
    let lost_by_topic = (1..=20).map(|seq: i32| seq.to_string());
    assert_eq!(without_total, Vec::from_iter(lost_by_topic));

    let [tombstone, drain, forget] = blocks(Page::PersonalData, "Publish a tombstone");
    let [delete] = blocks(Page::PersonalData, "A consumer's tables");
    let erase = |block: &str| site.run(&block.replace("customer", "order").replace("anna", "7"));
    erase(tombstone);
    publisher.in_shell(drain).expect(0, &[]);
    erase(forget);
    site.catch_up(&mut run, &["orders-view-2", "orders-log"]);
    erase(delete);
    let copies = "SELECT id FROM public.order_view UNION ALL SELECT order_id FROM public.order_log
        UNION ALL SELECT aggregate_id FROM public.outbox WHERE payload IS NULL";
    assert!(!scene.sql.column(copies).contains(&"7".to_owned()));
    let dead_letters = "SELECT count(*) FROM walpost.consumer_dead_letter";
    assert_eq!(scene.sql.number(dead_letters), 0);
    run.stop(0);
}
