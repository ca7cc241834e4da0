//! The tables of a run. The application always writes to `public.outbox`.

use super::world::TIGHT;
use crate::harness::Scene;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    OneTable,
    /// By ranges of `seq`. Partitions are added under load.
    Partitioned,
    /// The publisher has two outbox tables: the partitions of `public.outbox`, by aggregate type.
    TwoTables,
}

impl Layout {
    /// Consecutive seeds have all layouts.
    pub fn of(seed: u64) -> Layout {
        [Layout::OneTable, Layout::Partitioned, Layout::TwoTables][(seed % 3) as usize]
    }

    /// As the configuration and the publication name them.
    pub fn tables(self) -> &'static [&'static str] {
        match self {
            Layout::OneTable | Layout::Partitioned => &["public.outbox"],
            Layout::TwoTables => &["public.orders", "public.parcels"],
        }
    }

    /// What `init --create-table` does not create.
    pub fn create(self, scene: &Scene) {
        let keys = "(PRIMARY KEY (seq), UNIQUE (event_id))";
        let partitions = match self {
            Layout::OneTable => return,
            Layout::Partitioned => "RANGE (seq); ALTER TABLE outbox ADD PRIMARY KEY (seq); CREATE INDEX ON outbox (event_id);
                CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES FROM (0) TO (1000);
                CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT"
                .to_owned(),
            Layout::TwoTables => format!(
                "LIST (aggregate_type); CREATE TABLE parcels PARTITION OF outbox {keys} FOR VALUES IN ('{TIGHT}');
                 CREATE TABLE orders PARTITION OF outbox {keys} DEFAULT"
            ),
        };
        scene.create_table("jsonb");
        scene.sql.run(&format!(
            "SET ROLE {}; ALTER TABLE outbox RENAME TO pattern;
             CREATE TABLE outbox (LIKE pattern INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION BY {partitions};
             DROP TABLE pattern; RESET ROLE",
            scene.server.publisher_name()
        ));
    }
}
