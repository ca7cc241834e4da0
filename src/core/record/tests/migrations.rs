//! Rows that were written before their table's columns changed.

use super::*;
use crate::core::record::{
    catalogue::{CatalogueColumn, CatalogueTable},
    column_types::Types,
    connect::column::Declared,
};

const CATALOGUE_READ_AT: Lsn = Lsn::new(100);

/// `today`: the table's columns with their defaults. One named `-` was dropped.
pub(super) fn relations(config: &str, today: &[Cell<'_>]) -> Relations {
    with_table(config, table(today))
}

pub(super) fn table(today: &[Cell<'_>]) -> CatalogueTable {
    let column = |(name, type_oid, default): &Cell<'_>| CatalogueColumn {
        name: (*name != "-").then(|| (*name).into()),
        type_oid: *type_oid,
        before: Some(default.map(Into::into)),
    };
    let declared = |(name, ..): &Cell<'_>| Declared {
        name: (*name).into(),
        ..Declared::default()
    };
    CatalogueTable {
        oid: 1,
        as_of: CATALOGUE_READ_AT,
        columns: today.iter().map(column).collect(),
        all_columns: today.iter().map(column).collect(),
        declared: today.iter().map(declared).collect(),
    }
}

pub(super) fn with_table(config: &str, today: CatalogueTable) -> Relations {
    let mut relations = Relations::new(vec![mapping(&format!("table = 'outbox'\n{config}"))]);
    relations.restart(vec![today], Types::default());
    relations
}

pub(super) fn relation(cells: &[Cell<'_>]) -> Relation {
    let column = |(name, type_oid, _): &Cell<'_>| Column {
        name: (*name).into(),
        type_oid: *type_oid,
    };
    Relation {
        id: 1,
        namespace: "public".into(),
        name: "outbox".into(),
        columns: cells.iter().map(column).collect(),
    }
}

/// Maps a waiting row. `then` and `today` follow the columns of preset `walpost`.
fn migrated(
    config: &str,
    then: &[Cell<'_>],
    today: &[Cell<'_>],
) -> Result<OwnedRecord, Unmappable> {
    let (mut relations, cells) = (relations(config, &row(today)), row(then));
    assert!(relations.learn(&relation(&cells), CATALOGUE_READ_AT));
    let Some(Table::Ours(shape)) = relations.table(1) else {
        panic!("not our table")
    };
    tell(shape, &tuple(&cells), Origin::Stream)
}

#[test]
fn a_default_never_stands_in_for_payload_key_id_or_topic() {
    let new = [("new", JSONB, Some(r#"{"a": "b"}"#))];
    for config in [
        "columns.payload = 'new'",
        "columns.payload = 'new->a'",
        "columns.event_id = 'new'",
        "key = 'new->a'",
        "topic = 't.{new}'",
    ] {
        assert_eq!(
            code(migrated(config, &[], &new)),
            "column_missing",
            "{config}"
        );
    }
}

#[test]
fn a_column_that_is_only_a_header_fails_no_row() {
    let today = [("-", 0, None), ("tenant", TEXT, Some("main"))];
    let header = "additional = [{ column = 'tenant', placement = 'header' }]";
    let record = migrated(header, &[("sent", BOOL, None)], &today).unwrap();
    assert_eq!(record.header("tenant"), Some("main"));
    // `note` may have been dropped, or renamed to `tenant`.
    let then = [("note", TEXT, Some("x"))];
    assert_eq!(
        migrated(header, &then, &today).unwrap().header("tenant"),
        None
    );
    let field = format!(
        "format = 'envelope'\n{}",
        header.replace("header", "envelope")
    );
    assert_eq!(code(migrated(&field, &then, &today)), "column_missing");
}

#[test]
fn a_renamed_column_is_found_with_another_type_too() {
    let (then, today) = ([("old", TEXT, Some("[1]"))], [("new", JSONB, Some("{}"))]);
    let record = migrated("columns.payload = 'new'", &then, &today).unwrap();
    assert_eq!(record.text(), Some("[1]"));
}

#[test]
fn a_column_that_vanishes_under_the_stream_has_the_catalogue_read_again() {
    let (mut relations, mut table) = (relations("", &row(&[])), relation(&row(&[])));
    assert!(relations.learn(&table, Lsn::new(101)));
    table.columns.retain(|column| column.name != "payload");
    assert!(!relations.learn(&table, Lsn::new(101)));
    assert!(relations.learn(&table, CATALOGUE_READ_AT));
}
