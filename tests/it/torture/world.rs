//! What a run takes place in, thrown by its seed: servers of its own, wires that can be broken, the
//! publisher's settings.

use std::sync::Mutex;

use super::{
    brokers::{self, Brokers, Sizes, Started},
    kinds::Kinds,
    shards,
};
use crate::harness::{
    Dice, Scene, Walpost,
    load::{Kind, Load, Plan},
    postgres::Cluster,
    proxy::Proxy,
};

pub struct World {
    // In the order in which they go.
    /// One for each pair of wires, with the same settings; then the same for each other shard.
    pub walposts: Vec<Walpost>,
    pub scene: Scene,
    /// Each publisher's own.
    pub wires: Vec<Wires>,
    pub brokers: Box<dyn Brokers>,
    /// Whoever harms it holds the lock.
    pub cluster: Mutex<Cluster>,
    /// No publisher has more rows on their way.
    pub in_flight: usize,
    /// What was thrown, for people.
    pub described: String,
}

pub struct Wires {
    pub broker: Proxy,
    pub postgres: Proxy,
}

/// Every kind; the frequent ones more than once.
const KINDS: &[Kind] = &[
    Kind::Plain,
    Kind::Plain,
    Kind::Plain,
    Kind::Plain,
    Kind::Multi,
    Kind::Multi,
    Kind::Rollback,
    Kind::Rollback,
    Kind::Savepoint,
    Kind::Savepoint,
    Kind::Copy,
    Kind::Prepared,
    Kind::Prepared,
    Kind::Long,
    Kind::Bulk,
    Kind::Large,
    Kind::Keyless,
    Kind::Foreign,
    Kind::Messages,
    Kind::Hasty,
    Kind::Hasty,
    Kind::Poison,
    Kind::Poison,
    Kind::Alter,
];

/// This type has the largest payloads.
pub const WIDE: &str = "order";
/// Few rows are of this type: now and then its topic takes none, and the others go on.
pub const REMOTE: &str = "remote";
/// Some payloads of this type are too large for the brokers.
pub const TIGHT: &str = "parcel";
const TIGHT_LIMIT: &str = "60000";
pub const KEYS: u64 = 24;

/// The column of our tables that says which transaction wrote a row. What the server itself says is
/// another one when the table was rewritten.
pub const WRITTEN_BY: &str = "written_by";

/// The server gives up a silent client after this.
const PATIENCE: &str = "5s";

impl World {
    /// `roomy`: many rows may be on their way, whatever the dice say.
    pub fn new(kinds: Kinds, roomy: bool, dice: &mut Dice) -> World {
        let cluster = Cluster::start(&format!(
            "wal_sender_timeout = '{PATIENCE}'\ncheckpoint_timeout = '30s'\nlogical_decoding_work_mem = '64kB'\ntrack_commit_timestamp = on\n"
        ));
        // Only the publisher's commits wait for a standby: the application writes as the superuser.
        let admin = cluster.server.admin();
        admin.run("ALTER ROLE postgres SET synchronous_commit = local");
        if kinds.only_gaps() {
            // Nothing but a change of the publication has the table described again.
            cluster.set("autovacuum", "off");
        }
        let publishers = if kinds.take_overs { 2 } else { 1 };
        let Started {
            scene,
            wires,
            brokers,
            described,
        } = brokers::start(cluster.server.clone(), publishers, dice);
        let with_postgres = |broker| Wires {
            broker,
            postgres: Proxy::new(cluster.server.socket_address()),
        };
        let wires: Vec<Wires> = wires.into_iter().map(with_postgres).collect();

        kinds.layout.create(&scene);
        let mut walpost = scene.walpost();
        walpost.tables(kinds.layout.tables());
        let rows = *dice.pick(&[20_000_u64, 20_000, 1_000, 50]);
        let rows = rows.max(brokers.least_room());
        let bytes = *dice.pick(&["16MiB", "16MiB", "2MiB"]);
        let (rows, bytes) = if roomy {
            (20_000, "16MiB")
        } else {
            (rows, bytes)
        };
        // With its default a publisher that was paused reads on where another one has the slot.
        let silence = *dice.pick(&["5s", "30s"]);
        let silence = if roomy { "30s" } else { silence };
        // Published rows are removed as soon as it is allowed.
        let cleanup = *dice.pick(&["delete", "delete", "none"]);
        let client = brokers.configure(&mut walpost, dice);
        walpost
            .set("postgres.receive_timeout", silence)
            .set("postgres.status_interval", "1s")
            .set(
                "outbox.on_poison",
                if kinds.poison { "hold-key" } else { "stop" },
            )
            // Soon dead, most of them.
            .set(
                "dead_letters.retry_after",
                ["1s", "4s"].map(str::to_owned).to_vec(),
            )
            .set("dead_letters.max_held_rows", 10_000_000)
            .set("cleanup.mode", cleanup)
            .set("cleanup.keep", "0s")
            .set("cleanup.every", "1s")
            .set("delivery.in_flight_rows", rows)
            .set("delivery.in_flight_bytes", bytes)
            .set("delivery.shutdown_grace", "3s");
        walpost.environment("WALPOST_DEAD_LETTERS__GUARD__COUNT", "1000000");
        let by = |wires: &Wires, shard| {
            let mut walpost = walpost.twin();
            let port = wires.postgres.port;
            walpost.set(
                "postgres.url",
                scene.server.url_at("127.0.0.1", port, &scene.tag),
            );
            brokers.connect(&mut walpost, &wires.broker);
            shards::assign(&mut walpost, shard);
            walpost
        };
        let all_shards: Vec<_> = [kinds.shard]
            .into_iter()
            .chain(kinds.other_shards())
            .collect();
        let mut walposts = Vec::new();
        for shard in &all_shards {
            walposts.extend(wires.iter().map(|wires| by(wires, *shard)));
        }
        let publish = |name: &str, what: &str| {
            scene.sql.run(&format!(
                "CREATE PUBLICATION {name} FOR {what} WITH (publish = 'insert', publish_via_partition_root = true)"
            ));
        };
        if kinds.all_tables {
            publish(&scene.tag, "ALL TABLES");
        }
        for walpost in walposts.iter().step_by(publishers) {
            walpost.init();
        }
        if kinds.all_tables {
            publish(&observed_publication(&scene, kinds), "TABLE public.outbox");
        }
        note_transactions(&scene);
        for shard in all_shards {
            let slot = shards::slot(&scene, shard);
            let create =
                format!("SELECT pg_create_logical_replication_slot('{slot}_seen', 'pgoutput')");
            scene.sql.run(&create);
        }
        World {
            described: format!(
                "{:?}{}, {described}, {rows} rows and {bytes} in flight, {client}, receive timeout {silence}, clean-up: {cleanup}",
                kinds.layout,
                if kinds.all_tables {
                    " in a publication of all tables"
                } else {
                    ""
                }
            ),
            cluster: Mutex::new(cluster),
            in_flight: usize::try_from(rows).expect("a small number"),
            brokers,
            wires,
            scene,
            walposts,
        }
    }

    pub fn load(scene: &Scene, kinds: Kinds, sizes: Sizes, dice: &mut Dice) -> Load {
        let plan = Plan {
            writers: 7,
            keys: KEYS,
            pause: 30,
            // As long as the run.
            kinds: kinds.of(KINDS).leak(),
            types: sizes.types,
            too_long: (TIGHT, sizes.too_long),
            seed: Some(dice.next()),
            ..Plan::default()
        };
        Load::start(scene, &plan)
    }
}

/// The observer takes each row with an event id for an event, so it must not receive dead letters.
pub fn observed_publication(scene: &Scene, kinds: Kinds) -> String {
    let suffix = if kinds.all_tables { "_seen" } else { "" };
    format!("{}{suffix}", shards::slot(scene, kinds.shard))
}

/// The verdict needs to know which transaction wrote a row, also of one that is removed, and when a letter was committed.
fn note_transactions(scene: &Scene) {
    let column = format!("{WRITTEN_BY} xid8 NOT NULL DEFAULT pg_current_xact_id()");
    scene.sql.run(&format!(
        "ALTER TABLE public.outbox ADD COLUMN {column};
         CREATE TABLE public.removed AS SELECT seq, event_id, aggregate_id, payload, {WRITTEN_BY}, now() AS at FROM public.outbox WITH NO DATA;
         CREATE FUNCTION public.archive() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
           INSERT INTO public.removed VALUES (OLD.seq, OLD.event_id, OLD.aggregate_id, OLD.payload, OLD.{WRITTEN_BY}, clock_timestamp()); RETURN OLD; END $$;
         CREATE TRIGGER archive BEFORE DELETE ON public.outbox FOR EACH ROW EXECUTE FUNCTION public.archive();
         CREATE TABLE public.letters (event_id text, {column});
         CREATE FUNCTION public.note_letter() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
           INSERT INTO public.letters VALUES (NEW.event_id); RETURN NULL; END $$;
         CREATE TRIGGER note AFTER INSERT ON walpost.dead_letter FOR EACH ROW WHEN (NEW.position_lsn IS NOT NULL)
           EXECUTE FUNCTION public.note_letter()"
    ));
}

/// With the broker's own time at each record: it tells whether a record was there at a moment.
pub fn topic_settings(kind: &str) -> Vec<(&'static str, &'static str)> {
    let limit = if kind == TIGHT {
        TIGHT_LIMIT
    } else {
        "3000000"
    };
    limited_to(limit)
}

/// The same with this limit of a batch, in bytes.
pub fn limited_to(limit: &'static str) -> Vec<(&'static str, &'static str)> {
    vec![
        ("message.timestamp.type", "LogAppendTime"),
        ("max.message.bytes", limit),
    ]
}
