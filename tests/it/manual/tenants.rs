//! The recipe for a schema for each tenant, and many tables in one slot.

use walpost::cli::docs::Page;

use super::examples::sql;
use crate::harness::Scene;

#[test]
fn a_new_tenant_publishes_through_its_view_while_walpost_runs() {
    let scene = Scene::new();
    let recipe = sql(Page::Mapping, "Tenants").split_once("-- For each tenant:");
    let (once, each) = recipe.expect("two parts");
    scene.create_table("jsonb");
    scene.sql.run(once);
    let topic = "shop.{tenant}.{aggregate_type}";
    assert!(Page::Mapping.section("Tenants").contains(topic));
    let mut walpost = scene.walpost();
    walpost.set("outbox.topic", topic.replace("shop", &scene.tag));
    walpost.init();
    let tenants = ["acme", "globex"];
    scene.create_topics(tenants.iter().map(|name| format!("{name}.order")));
    let _run = scene.started(&walpost);
    let insert =
        "INSERT INTO outbox (aggregate_type, event_type) VALUES ('order', 'T') RETURNING event_id";
    for tenant in tenants {
        // A role of PostgreSQL's own that has no right on any table.
        scene.sql.run(&format!(
            "RESET ROLE; CREATE SCHEMA {tenant}; {};
             GRANT USAGE ON SCHEMA {tenant} TO pg_read_all_settings; GRANT SELECT, INSERT ON {tenant}.outbox TO pg_read_all_settings;
             SET ROLE pg_read_all_settings; SET search_path = {tenant}",
            each.replace("acme", tenant)
        ));
        let id = scene.sql.column(insert);
        assert_eq!(scene.sql.column("SELECT event_id FROM outbox"), id);
        let records = scene
            .kafka
            .wait(&scene.topic(&format!("{tenant}.order")), 1, 60);
        assert_eq!(Vec::from_iter(records.iter().map(|r| r.event_id())), id);
    }
    let foreign =
        "INSERT INTO outbox (aggregate_type, event_type, tenant) VALUES ('order', 'T', 'acme')";
    let error = scene.sql.try_rows(foreign).expect_err("another tenant");
    assert_eq!(error.code().map(|code| code.code()), Some("44000"));
}

/// Together their fingerprints are longer than a row on a replication connection may be.
#[test]
fn a_slot_with_many_tables_is_taken_over() {
    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.sql.run(
        "INSERT INTO walpost.slot (slot, state, publication) SELECT 'tenants', 'ready', jsonb_agg(publication || jsonb_build_object('table', n))
         FROM walpost.slot, generate_series(1, 1000) n",
    );
    scene.insert("a", 1);
    let _run = scene.started(&walpost);
    assert_eq!(scene.wait_records(1).len(), 1);
}

/// A thousand tables would need more connections than a server allows.
#[test]
fn init_and_recover_need_no_connection_for_each_table() {
    let scene = Scene::new();
    let tables: Vec<_> = (0..8).map(|n| format!("public.outbox_{n}")).collect();
    let mut walpost = scene.walpost();
    walpost.tables(&Vec::from_iter(tables.iter().map(String::as_str)));
    let limit = format!("ALTER DATABASE {} CONNECTION LIMIT 7", scene.tag);
    scene.sql.run(&limit);
    walpost.init();
    scene.drop_slot();
    let recover = walpost.command(&["recover", "--detach"]);
    recover.expect(0, &["created slot"]);
}
