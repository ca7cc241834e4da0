//! The outbox of `scripts/torture --aged`. Its old rows are from before the slot, so clean-up keeps them and Kafka is spared them.

use crate::harness::{Scene, postgres::Cluster};

/// The settings during the load. With them, the server writes no WAL for a table that the same transaction has created.
const LOADING: [(&str, &str); 3] = [
    ("wal_level", "minimal"),
    ("max_wal_senders", "0"),
    ("maintenance_work_mem", "'1GB'"),
];

/// Creates the table with so many rows, which are ten days old. `is_marked`: they are marked as sent in column `sent_at`.
pub fn create_table(cluster: &mut Cluster, scene: &Scene, rows: u64, is_marked: bool) {
    for (name, value) in LOADING {
        cluster.set(name, value);
    }
    cluster.stop();
    cluster.restart();
    let sql = &scene.sql;
    sql.run("BEGIN");
    scene.create_table("jsonb");
    // Constant defaults and indexes that are built afterwards make COPY several times as fast.
    sql.run(&format!(
        r#"ALTER TABLE public.outbox DROP CONSTRAINT outbox_pkey, DROP CONSTRAINT outbox_event_id_key,
             ALTER aggregate_type SET DEFAULT 'order', ALTER event_type SET DEFAULT 'old', ALTER payload SET DEFAULT '{{"seq": 1}}',
             ALTER occurred_at SET DEFAULT '{}';
           COPY public.outbox (seq, event_id, aggregate_id)
             FROM PROGRAM $$awk 'BEGIN {{ for (i = 1; i <= {rows}; i++) printf "%d\t%032d\told-%d\n", i, i, i }}'$$ WITH (FREEZE)"#,
        jiff::Timestamp::now() - jiff::SignedDuration::from_hours(10 * 24)
    ));
    sql.run(&format!(
        "ALTER TABLE public.outbox ADD PRIMARY KEY (seq), ADD UNIQUE (event_id),
           ALTER aggregate_type DROP DEFAULT, ALTER event_type DROP DEFAULT, ALTER payload DROP DEFAULT,
           ALTER occurred_at SET DEFAULT now(), ALTER seq RESTART WITH {}",
        rows + 1
    ));
    // The guide's table has this index, for `audit`.
    sql.run("CREATE INDEX ON public.outbox (occurred_at)");
    if is_marked {
        sql.run(
            "ALTER TABLE public.outbox ADD COLUMN sent_at timestamptz DEFAULT now();
             ALTER TABLE public.outbox ALTER sent_at DROP DEFAULT",
        );
    }
    sql.run("COMMIT");
    sql.run("ANALYZE public.outbox");
    sql.run("ALTER SYSTEM RESET ALL");
    cluster.stop();
    cluster.restart();
}
