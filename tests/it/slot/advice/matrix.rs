//! A team's routine against each way to run walpost. A test is a row of the matrix, and a [`Layout`] a
//! column. The cells of a row are databases of one cluster.
//!
//! Each row also names the second [`Condition`]s that matter for its trouble. `WALPOST_TEST_CONDITION=HeldKey` gives all rows
//! that one instead.
//!
//! No cell names its repair: the [`operator`] follows the first advice that is printed.

mod cell;
mod condition;
mod operator;

use std::{
    sync::{Mutex, PoisonError},
    thread,
};

use self::{
    cell::{Cell, Layout},
    condition::Condition::{self, HeldKey, JobElsewhere, JobHere, Migration, Resent},
    operator::Publisher,
};
use crate::harness::{postgres::Cluster, sql::Sql, until};

/// More OIDs than the objects of one cell take.
const OIDS_OF_A_CELL: i64 = 1000;

/// Causes the trouble while events wait in each cell, repairs it, and judges the topics.
fn row(conditions: &[Condition], trouble: impl FnOnce(&mut Cluster, &mut [Cell])) {
    let chosen = std::env::var("WALPOST_TEST_CONDITION").ok().map(|name| {
        let mut all = Condition::ALL.into_iter();
        [all.find(|it| format!("{it:?}") == name)
            .expect("a condition")]
    });
    let conditions = chosen.as_ref().map_or(conditions, |chosen| chosen);
    let mut cluster = Cluster::start(
        "autovacuum = off\nmax_logical_replication_workers = 6\nwal_retrieve_retry_interval = 100",
    );
    let mut oid = 20_000;
    let mut cells = Layout::ALL.map(|layout| {
        oid += OIDS_OF_A_CELL;
        cluster.server.admin().run(&skip_to_oid(oid));
        switch_wal(&cluster, 1);
        Cell::new(cluster.server.clone(), layout, conditions)
    });
    in_each(&mut cells, Cell::prepare);
    trouble(&mut cluster, &mut cells);
    in_each(&mut cells, Cell::repair_and_judge);
}

/// Gives each cell a thread, so that one failure hides no other.
fn in_each(cells: &mut [Cell], work: fn(&mut Cell)) {
    // One row fills a small machine. Several would use up the time that `recover` has to read a table.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    thread::scope(|threads| {
        for cell in cells {
            let named = thread::Builder::new().name(format!("{:?}", cell.layout));
            named
                .spawn_scoped(threads, move || work(cell))
                .expect("a thread");
        }
    });
}

/// Returns the statement after which the next object gets this OID.
fn skip_to_oid(oid: i64) -> String {
    format!(
        "DO $$ DECLARE last oid := 0; BEGIN WHILE last < {oid} - 1 LOOP last := lo_create(0); PERFORM lo_unlink(last); END LOOP; END $$;"
    )
}

fn switch_wal(cluster: &Cluster, segments: usize) {
    for _ in 0..segments {
        cluster
            .server
            .admin()
            .run("SELECT txid_current(), pg_switch_wal()");
    }
}

/// `has_equal_oids`: the new cluster's WAL and transaction ids are then behind the old one's, and otherwise ahead.
fn move_by_dump(cluster: &mut Cluster, cells: &mut [Cell], has_equal_oids: bool) {
    const CREATE: &str = "CREATE TABLE public.outbox ";
    let dumps = Vec::from_iter(cells.iter().map(|cell| (cell.dump("--create"), cell.oid())));
    cells.iter_mut().for_each(Cell::lose_slots);
    cluster.replace();
    if !has_equal_oids {
        switch_wal(cluster, 8);
        let commits =
            "DO $$ BEGIN FOR n IN 1..2000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$";
        cluster.server.admin().run(commits);
    }
    for (cell, (mut dump, oid)) in cells.iter().zip(dumps) {
        if has_equal_oids {
            dump = dump.replace(CREATE, &(skip_to_oid(oid) + CREATE));
        }
        cluster.server.load("postgres", &dump);
        assert_eq!(cell.oid() == oid, has_equal_oids);
    }
}

#[test]
fn a_dump_restored_in_another_cluster_with_equal_oids() {
    row(&[], |cluster, cells| move_by_dump(cluster, cells, true));
}

#[test]
fn a_dump_restored_in_another_cluster_with_other_oids() {
    row(&[Resent], |cluster, cells| {
        move_by_dump(cluster, cells, false)
    });
}

#[test]
fn a_dump_restored_in_place() {
    row(&[], |cluster, cells| {
        for cell in cells {
            cluster.server.load(&cell.scene.tag, &cell.dump("--clean"));
        }
    });
}

#[test]
fn a_dump_restored_into_a_database_that_was_created_again() {
    row(&[], |cluster, cells| {
        for cell in cells {
            let dump = cell.dump("--create");
            cell.lose_slots();
            let drop = format!("DROP DATABASE {} WITH (FORCE);", cell.scene.tag);
            cluster.server.load("postgres", &(drop + &dump));
        }
    });
}

#[test]
fn a_dump_that_lacks_published_events() {
    row(&[], |cluster, cells| {
        let dumps = Vec::from_iter(cells.iter().map(|cell| cell.dump("--create")));
        in_each(cells, Cell::publish_past_the_dump);
        for (cell, dump) in cells.iter_mut().zip(dumps) {
            cell.lose_slots();
            let drop = format!("DROP DATABASE {} WITH (FORCE);", cell.scene.tag);
            cluster.server.load("postgres", &(drop + &dump));
        }
    });
}

/// The copy follows by logical replication, writes less WAL, and takes over while events wait.
#[test]
fn blue_green_from_a_physical_copy() {
    row(&[], |blue, cells| {
        for Cell { scene, .. } in &*cells {
            scene
                .sql
                .run("CREATE PUBLICATION everything FOR ALL TABLES");
            scene.sql.run("SELECT pg_create_logical_replication_slot('green_' || current_database(), 'pgoutput')");
        }
        let mut green = blue.standby();
        green.server.admin().run("SELECT pg_promote()");
        let (host, port) = blue.server.address();
        let copies = Vec::from_iter(cells.iter().map(|cell| {
            let name = &cell.scene.tag;
            let copy = Sql::new(green.server.superuser(name));
            copy.run(&format!(
                "CREATE SUBSCRIPTION green CONNECTION 'host={host} port={port} user=postgres dbname={name}' PUBLICATION everything
                 WITH (create_slot = false, copy_data = false, slot_name = 'green_{name}', enabled = false)"
            ));
            copy
        }));
        switch_wal(blue, 8);
        in_each(cells, Cell::go_on);
        for (cell, copy) in cells.iter_mut().zip(copies) {
            copy.run("ALTER SUBSCRIPTION green ENABLE");
            let last = "SELECT max(seq) FROM outbox";
            until("the copy has all rows", 60, || {
                (copy.number(last) == cell.scene.sql.number(last)).then_some(())
            });
            copy.run("DROP SUBSCRIPTION green");
            copy.run("SELECT setval('outbox_seq_seq', max(seq)) FROM outbox");
            cell.lose_slots();
        }
        blue.crash();
        green.take_address(blue);
        *blue = green;
    });
}

/// Returns a block that runs this for each publication: `%I` is its name, and `%s` its row filter.
fn in_each_publication(statement: &str) -> String {
    format!(
        "DO $$ BEGIN EXECUTE (SELECT string_agg(format($s${statement}$s$, pubname, 'WHERE (' || (to_jsonb(t) ->> 'rowfilter') || ')'), '; ')
           FROM pg_publication_tables t); END $$"
    )
}

#[test]
fn a_table_swapped_for_an_empty_one() {
    row(&[JobHere], |_, cells| {
        for cell in cells {
            cell.as_owner(&format!(
                "ALTER TABLE outbox RENAME TO old; CREATE TABLE public.outbox (LIKE old INCLUDING ALL);
                 SELECT setval(pg_get_serial_sequence('outbox', 'seq'), last_value) FROM outbox_seq_seq; {}",
                in_each_publication("ALTER PUBLICATION %I ADD TABLE outbox %s")
            ));
            cell.first_table = "old";
            cell.has_whole_slots = true;
        }
    });
}

/// Nothing waits, and the publication gets the new table only by the advice. So a backfill alone has its rows.
#[test]
fn a_table_swapped_for_one_that_counts_from_1() {
    row(&[HeldKey], |_, cells| {
        in_each(cells, |cell| {
            cell.publishers.iter_mut().for_each(Publisher::publish);
            cell.as_owner("ALTER TABLE outbox RENAME TO old; CREATE TABLE public.outbox (LIKE old INCLUDING ALL)");
            if cell.layout == Layout::SerialIds {
                cell.as_owner("SELECT setval(pg_get_serial_sequence('outbox', 'seq'), last_value) FROM outbox_seq_seq");
            }
            cell.first_table = "old";
            // `recover` can name a deleted row only if an older one is left.
            cell.write_event("InGap", "a", cell::Source::Row);
        });
    });
}

#[test]
fn a_table_that_becomes_a_partition() {
    row(&[], |_, cells| {
        for cell in cells {
            let bound = cell.scene.sql.number("SELECT max(seq) + 4 FROM outbox");
            cell.as_owner(&format!(
                "ALTER TABLE outbox RENAME TO old;
                 CREATE TABLE public.outbox (LIKE old INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION BY RANGE (seq);
                 SELECT setval(pg_get_serial_sequence('outbox', 'seq'), last_value) FROM outbox_seq_seq; ALTER TABLE old ALTER seq DROP IDENTITY;
                 CREATE INDEX ON outbox (seq); CREATE INDEX ON outbox (occurred_at);
                 ALTER TABLE outbox ATTACH PARTITION old FOR VALUES FROM (MINVALUE) TO ({bound});
                 CREATE TABLE public.new PARTITION OF outbox FOR VALUES FROM ({bound}) TO (MAXVALUE)"
            ));
            cell.cleans_waiting_rows = true;
        }
    });
}

/// The publication is altered too, so that `recover` is the first to meet the new name.
#[test]
fn a_renamed_table() {
    row(&[JobElsewhere], |_, cells| {
        for cell in cells {
            cell.as_owner(
                "ALTER TABLE outbox RENAME TO events; CREATE VIEW public.outbox AS TABLE events",
            );
            cell.as_owner(&in_each_publication(
                "ALTER PUBLICATION %I SET (publish = 'insert')",
            ));
            cell.publishers
                .iter_mut()
                .for_each(|one| one.follow_rename("public.events"));
            cell.has_whole_slots = true;
        }
    });
}

#[test]
fn pg_upgrade() {
    row(&[Migration], |cluster, cells| {
        // It discards the slots, or from version 17 on refuses those in which events wait.
        cells.iter_mut().for_each(Cell::lose_slots);
        cluster.upgrade();
    });
}

#[test]
fn a_table_replaced_by_its_copy() {
    row(&[], |_, cells| {
        for cell in cells {
            cell.as_owner(
                "CREATE TABLE public.copy (LIKE outbox INCLUDING ALL); INSERT INTO copy SELECT * FROM outbox;
                 SELECT setval('copy_seq_seq', last_value) FROM outbox_seq_seq; DROP TABLE outbox; ALTER TABLE copy RENAME TO outbox",
            );
        }
    });
}

#[test]
fn a_new_name_of_the_publication() {
    row(&[], |_, cells| {
        for publisher in cells.iter_mut().flat_map(|cell| &mut cell.publishers) {
            publisher
                .walpost
                .set("postgres.publication", operator::NEW_PUBLICATION);
        }
    });
}

#[test]
fn columns_renamed_dropped_and_added() {
    row(&[], |_, cells| {
        for cell in cells {
            cell.as_owner("ALTER TABLE outbox DROP unused, ADD tenant text DEFAULT 'main'; ALTER TABLE outbox RENAME payload TO body");
            cell.payload_columns = &["body"];
            // An event of `walpost.emit` never has an additional column.
            let missing = match cell.layout {
                Layout::WithoutRows => "ignore",
                _ => "error",
            };
            cell.map(&format!(
                "columns.payload = 'body'\nadditional = [{{ column = 'tenant', placement = 'header', missing = '{missing}' }}]"
            ));
        }
    });
}

#[test]
fn a_payload_copied_to_a_new_column() {
    row(&[], |_, cells| {
        for cell in cells {
            cell.as_owner("ALTER TABLE outbox ADD body jsonb NOT NULL DEFAULT '{}'; UPDATE outbox SET body = payload");
            cell.payload_columns = &["payload", "body"];
            cell.map("columns.payload = 'body'");
        }
    });
}
