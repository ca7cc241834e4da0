//! What a run takes place in, thrown by its seed: servers of its own, wires that can be broken, the
//! publisher's settings.

use std::sync::Mutex;

use super::{
    brokers::{self, Brokers, Sizes, Started},
    delayed, formats,
    kinds::Kinds,
    marking,
    mix::{Feature, Mix},
    shards::{self, Share},
};
use crate::harness::{
    Dice, Scene, Walpost,
    load::{Kind, Load, Plan},
    postgres::Cluster,
    proxy::Proxy,
    registry::Registry,
};

pub struct World {
    // In the order in which they go.
    /// One for each pair of wires, with the same settings; then the same for each other one of `Share::all`.
    pub walposts: Vec<Walpost>,
    pub scene: Scene,
    /// Each publisher's own.
    pub wires: Vec<Wires>,
    pub brokers: Box<dyn Brokers>,
    pub registry: Option<Registry>,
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
/// With `Feature::EqualKeys` this type has the topic and the keys of `WIDE`.
pub const TWIN: &str = "customer";
/// Few rows are of this type: now and then its topic takes none, and the others go on.
pub const REMOTE: &str = "remote";
/// Some payloads of this type are too large for the brokers.
pub const TIGHT: &str = "parcel";
const TIGHT_LIMIT: &str = "60000";
pub const KEYS: u64 = 24;

/// The column of our tables that says which transaction wrote a row. What the server itself says is
/// another one when the table was rewritten.
pub const WRITTEN_BY: &str = "written_by";

/// Every row that was committed, for a FROM clause.
pub const ALL_ROWS: &str = "(SELECT event_id, seq, written_by, aggregate_type, aggregate_id, event_type, payload FROM public.outbox
    UNION ALL SELECT event_id, seq, written_by, aggregate_type, aggregate_id, event_type, payload FROM public.removed) AS r";

/// True of the rows that are to be published. Only `Feature::Where` has others.
pub const CONDITION: &str = "event_type = 'T'";

/// The server gives up a silent client after this.
const PATIENCE: &str = "5s";

impl World {
    /// `roomy`: many rows may be on their way, whatever the dice say.
    pub fn new(kinds: Kinds, roomy: bool, dice: &mut Dice) -> World {
        // A shutdown waits for a login that a wire has swallowed, by default for a minute.
        let cluster = Cluster::start(&format!(
            "authentication_timeout = '20s'\nwal_sender_timeout = '{PATIENCE}'\ncheckpoint_timeout = '30s'\nlogical_decoding_work_mem = '64kB'\ntrack_commit_timestamp = on\n"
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
        } = brokers::start(cluster.server.clone(), publishers, kinds.mix, dice);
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
        let cleanup = match kinds.mix {
            Mix::NONE => cleanup,
            mix if mix.has(Feature::Cleanup) => "delete",
            _ => "none",
        };
        let registry = formats::configure(kinds.mix.format(), &mut walpost);
        configure(kinds.mix, &scene, &*brokers, &mut walpost);
        if kinds.next_count.is_some() {
            // Beside shards, a slot without one must be asked for.
            walpost.set("postgres.shard", "1/1");
        }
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
        let by = |wires: &Wires, share: Share| {
            let mut walpost = walpost.twin();
            if kinds.auto_recover {
                walpost.set("postgres.auto_recover", true);
                walpost.exits_on_stop = false;
            }
            let port = wires.postgres.port;
            walpost.set(
                "postgres.url",
                scene.server.url_at("127.0.0.1", port, &scene.tag),
            );
            brokers.connect(&mut walpost, &wires.broker);
            share.assign(&scene, &mut walpost);
            walpost
        };
        let mut shares = Share::all(kinds);
        let mut walposts = Vec::new();
        for share in &shares {
            walposts.extend(wires.iter().map(|wires| by(wires, *share)));
        }
        shares.retain(|share| !share.is_next());
        let publish = |name: &str, what: &str| {
            scene.sql.run(&format!(
                "CREATE PUBLICATION {name} FOR {what} WITH (publish = 'insert', publish_via_partition_root = true)"
            ));
        };
        if kinds.all_tables {
            publish(&scene.tag, "ALL TABLES");
        }
        for walpost in walposts.iter().step_by(publishers).take(shares.len()) {
            walpost.init();
        }
        if kinds.all_tables {
            publish(
                &observed_publication(&scene.tag, kinds),
                "TABLE public.outbox",
            );
        }
        note_transactions(&scene);
        if kinds.mix.is_on() {
            vary_rows(kinds.mix, &scene);
        }
        if kinds.mix.has(Feature::Marking) {
            marking::configure(&scene, &mut walposts);
        }
        for share in shares {
            let slot = share.slot(&scene);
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
            registry,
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

/// Sets up the features that need no more than a setting, a table or a topic.
fn configure(mix: Mix, scene: &Scene, brokers: &dyn Brokers, walpost: &mut Walpost) {
    if mix.has(Feature::Where) {
        walpost
            .set("outbox.where", CONDITION)
            .set("cleanup.where_is_constant", true);
    }
    if mix.has(Feature::Delayed) {
        walpost.set("outbox.delayed", delayed::TABLE);
        scene.sql.run(delayed::SCHEDULED);
    }
    if mix.has(Feature::EqualKeys) {
        walpost
            .set("outbox.topic_regex", scene.topic(TWIN))
            .set("outbox.topic_replacement", scene.topic(WIDE));
    }
    if mix.has(Feature::Groups) {
        brokers.create_topic(scene, shards::COPY);
    }
}

/// Gives each row its aggregate's next version. A key's every third row may be of type `TWIN`, whose versions therefore lag.
/// Only rows with a short text may fail `CONDITION`: lasting faults and the finale wait for the others.
fn vary_rows(mix: Mix, scene: &Scene) {
    let [has_twins, has_filter] =
        [Feature::EqualKeys, Feature::Where].map(|feature| mix.has(feature));
    scene.sql.run(&format!(
        "CREATE FUNCTION public.vary() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE n bigint := NEW.payload->>'seq'; BEGIN
           IF NOT {has_twins} OR NEW.aggregate_type <> '{WIDE}' THEN NEW.aggregate_version := n;
           ELSIF n % 3 = 0 THEN NEW.aggregate_version := n / 3; NEW.aggregate_type := '{TWIN}';
           ELSE NEW.aggregate_version := n - n / 3; END IF;
           IF {has_filter} AND NEW.seq % 7 = 0 AND coalesce(octet_length(NEW.payload->>'text'), 0) < 5 THEN NEW.event_type := 'Private'; END IF;
           RETURN NEW; END $$;
         CREATE TRIGGER vary BEFORE INSERT ON public.outbox FOR EACH ROW EXECUTE FUNCTION public.vary()"
    ));
}

/// The observer takes each row with an event id for an event, so it must not receive dead letters.
pub fn observed_publication(slot: &str, kinds: Kinds) -> String {
    let suffix = if kinds.all_tables { "_seen" } else { "" };
    format!("{slot}{suffix}")
}

/// The verdict needs to know which transaction wrote a row, also of one that is removed, and when a letter was committed.
fn note_transactions(scene: &Scene) {
    let column = format!("{WRITTEN_BY} xid8 NOT NULL DEFAULT pg_current_xact_id()");
    scene.sql.run(&format!(
        "ALTER TABLE public.outbox ADD COLUMN {column};
         CREATE TABLE public.removed AS SELECT seq, event_id, aggregate_type, aggregate_id, event_type, payload, {WRITTEN_BY}, now() AS at FROM public.outbox WITH NO DATA;
         CREATE FUNCTION public.archive() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
           INSERT INTO public.removed VALUES (OLD.seq, OLD.event_id, OLD.aggregate_type, OLD.aggregate_id, OLD.event_type, OLD.payload, OLD.{WRITTEN_BY}, clock_timestamp()); RETURN OLD; END $$;
         CREATE TRIGGER archive BEFORE DELETE ON public.outbox FOR EACH ROW EXECUTE FUNCTION public.archive();
         CREATE TABLE public.letters (event_id text, slot text, {column});
         CREATE FUNCTION public.note_letter() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
           INSERT INTO public.letters VALUES (NEW.event_id, NEW.slot); RETURN NULL; END $$;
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

/// Returns the settings of topic `WIDE` with compaction of the records that have this age in ms.
pub fn compacted_after(age: &'static str) -> Vec<(&'static str, &'static str)> {
    let mut settings = topic_settings(WIDE);
    settings.extend([
        ("cleanup.policy", "compact"),
        ("min.compaction.lag.ms", age),
        ("segment.ms", "5000"),
    ]);
    settings
}
