//! The publication's fingerprint: the catalogue rows by which it covers the outbox tables.
//!
//! A table that leaves the publication and returns looks as before, although the stream lacks the rows
//! of that time. The versions of those catalogue rows show it. `facts.sql` builds the fingerprint, and
//! `walpost.slot` records the accepted one: an object for one table, or an array of such objects.
//! The statements of [`shards`](super::shards) and [`horizon`](super::horizon) join its tables by OID.
//!
//! An object has the OID of its `table`; OID and version of the `publication`, and of its entries in `tables` and
//! `schemas`; in `reach`, the versions of the table's ties to schemas and parents; and its `filter` and `columns`.
//! A part that an earlier release did not record is not compared, so an absent part differs from `null`.

use std::{collections::HashMap, slice};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_postgres::{Client, Error, types::Type};

use super::{facts::Names, origin::is_foreign};
use crate::postgres::client::script::ToLiteral;

/// The only key of the record once the stream has shown that the publication was missing.
pub const MISSED_AFTER: &str = "missed_after";

/// Parts that list partitions, which come and go. Only a new entry may have cost rows.
const ATTACHED: &str = "attached";
const REWRITTEN: &str = "rewritten";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Fingerprint(Value);

/// One table's fingerprint of today, beside the recorded one.
pub struct TableComparison<'a> {
    recorded: Option<&'a Value>,
    today: &'a Value,
}

impl Fingerprint {
    /// Joins the fingerprints of single tables. The order of the configuration does not matter.
    pub fn join(mut tables: Vec<Fingerprint>) -> Fingerprint {
        if tables.len() == 1 {
            return tables.remove(0);
        }
        tables.sort_by_key(|table| oid(&table.0));
        Fingerprint(tables.into_iter().map(|table| table.0).collect())
    }

    fn tables(&self) -> &[Value] {
        let several = self.0.as_array();
        several.map_or(slice::from_ref(&self.0), Vec::as_slice)
    }

    /// Returns whether `today` has the same tables, and each was covered without a break.
    pub fn matches(&self, today: &Fingerprint) -> bool {
        let mut pairs = self.tables().iter().zip(today.tables());
        self.tables().len() == today.tables().len() && pairs.all(|(was, now)| is_same(was, now))
    }

    /// Returns whether only the row in `pg_publication` was updated, as by a new owner. The owner is
    /// not recorded, because a released version would take an unknown part for a change.
    ///
    /// A new owner loses no row. But a publication option that was changed and then changed back
    /// looks the same, so the operator has to decide.
    pub fn matches_but_for_pg_publication(&self, today: &Fingerprint) -> bool {
        let mut today = today.tables().to_vec();
        for (now, was) in today.iter_mut().zip(self.tables()) {
            if let Some(version) = now.pointer_mut("/publication/xmin") {
                *version = was["publication"]["xmin"].clone();
            }
        }
        self.matches(&Fingerprint(Value::Array(today)))
    }

    /// Returns whether both have the same version of the row in `pg_publication`.
    pub fn has_same_pg_publication(&self, other: &Fingerprint) -> bool {
        let mut pairs = self.tables().iter().zip(other.tables());
        let first = pairs.next();
        first.is_some_and(|(one, other)| one["publication"] == other["publication"])
    }

    /// Returns whether both are of the same publication, whatever was changed in it.
    pub fn has_same_publication_oid(&self, other: &Fingerprint) -> bool {
        let oid = |it: &Fingerprint| it.tables().first()?["publication"]["oid"].as_u64();
        oid(self).is_some() && oid(self) == oid(other)
    }

    /// Pairs each of today's tables with the recorded one that has its OID.
    pub fn compare_tables<'a>(
        &'a self,
        today: impl Iterator<Item = &'a Fingerprint>,
    ) -> impl Iterator<Item = TableComparison<'a>> {
        let recorded: HashMap<_, _> = self.tables().iter().map(|it| (oid(it), it)).collect();
        today.map(move |Fingerprint(today)| TableComparison {
            recorded: recorded.get(&oid(today)).copied(),
            today,
        })
    }

    /// Returns the number of tables, if the OID of each is known.
    pub fn count_tables(&self) -> Option<usize> {
        let has_oids = self.tables().iter().all(|table| oid(table).is_some());
        has_oids.then_some(self.tables().len())
    }

    /// Returns whether the publication covered the table. A fingerprint without OIDs covers all.
    pub fn has_table(&self, table: u32) -> bool {
        let mut oids = self.tables().iter().map(oid);
        oids.any(|oid| oid.is_none_or(|oid| oid == u64::from(table)))
    }

    /// Returns whether the publication covers a table through its schema.
    pub fn has_schemas(&self) -> bool {
        self.tables()
            .iter()
            .any(|it| it["schemas"].get(0).is_some())
    }

    /// Returns the row filters, sorted.
    pub fn filters(&self) -> Vec<&str> {
        let tables = self.tables().iter();
        let mut filters = Vec::from_iter(tables.filter_map(|table| table["filter"].as_str()));
        filters.sort_unstable();
        filters
    }

    /// Returns whether it has each part that this version compares. `init` completes an older one.
    pub fn is_complete(&self) -> bool {
        let mut tables = self.tables().iter();
        tables.all(|table| table.get("reach").is_some() && table.get(REWRITTEN).is_some())
    }

    pub fn missed_after(&self) -> Option<&str> {
        self.0.get(MISSED_AFTER)?.as_str()
    }

    /// Keeps what is valid in another database: the row filters. The result matches no publication.
    pub fn without_oids(&self) -> Fingerprint {
        let only_filter = |table: &Value| json!({"publication": null, "filter": table["filter"]});
        Fingerprint(match &self.0 {
            Value::Array(tables) => tables.iter().map(only_filter).collect(),
            table => only_filter(table),
        })
    }
}

impl ToLiteral for Fingerprint {
    fn to_literal(&self) -> String {
        self.0.to_literal()
    }
}

impl TableComparison<'_> {
    pub fn is_recorded(&self) -> bool {
        self.recorded.is_some()
    }

    /// Returns whether the table was covered without a break.
    pub fn is_same(&self) -> bool {
        self.recorded.is_some_and(|was| is_same(was, self.today))
    }

    /// Lists the tables that have become partitions since the record.
    pub fn attached(&self) -> Option<String> {
        self.new_in(ATTACHED)
    }

    /// Lists the table or its partitions, if an `ALTER TABLE` has rewritten them since the record.
    pub fn rewritten(&self) -> Option<String> {
        self.new_in(REWRITTEN)
    }

    fn new_in(&self, part: &str) -> Option<String> {
        let was = self.recorded?.get(part)?;
        let entries = self.today.get(part)?.as_object()?.iter();
        let new = entries.filter(|(oid, _)| was.get(oid).is_none());
        let names = Vec::from_iter(new.filter_map(|(_, name)| name.as_str()));
        (!names.is_empty()).then(|| names.join(", "))
    }
}

fn oid(table: &Value) -> Option<u64> {
    table["table"].as_u64()
}

fn is_same(recorded: &Value, today: &Value) -> bool {
    let Some(parts) = recorded.as_object() else {
        return recorded == today;
    };
    let may_differ = |part: &str| part == ATTACHED || part == REWRITTEN;
    let mut parts = parts.iter();
    parts.all(|(part, was)| may_differ(part) || today.get(part) == Some(was))
}

/// Lists the other slots that have recorded the publication as it is now. A record that was restored
/// from another database has stale OIDs, so it counts only while our slot has no record.
pub async fn current_readers(client: &Client, names: &Names) -> Result<Option<String>, Error> {
    let text = format!(
        "SELECT pg_catalog.string_agg(s.slot, ', ' ORDER BY s.slot) FROM walpost.slot s, pg_catalog.to_jsonb(s) j, pg_catalog.pg_publication p
         WHERE s.slot <> $1 AND p.pubname = $2 AND CASE WHEN {} THEN NOT EXISTS (SELECT FROM walpost.slot WHERE slot = $1)
           ELSE pg_catalog.jsonb_path_query_first(s.publication, '$[*].publication') = pg_catalog.jsonb_build_object('oid', p.oid::bigint, 'xmin', p.xmin::text)
             AND pg_catalog.jsonb_path_query_array(s.publication, '$[*].tables[*].oid')
               <@ pg_catalog.to_jsonb(ARRAY(SELECT oid::bigint FROM pg_catalog.pg_publication_rel WHERE prpubid = p.oid)) END",
        is_foreign()
    );
    let values = [&names.slot, &names.publication].map(|name| (name as _, Type::TEXT));
    client.query_typed_one(&text, &values).await?.try_get(0)
}

/// Returns the name of the recorded publication, if the configuration has another one and it still exists.
pub async fn former_name(client: &Client, names: &Names) -> Result<Option<String>, Error> {
    let text = "SELECT pg_catalog.min(p.pubname::text) FROM walpost.slot s, pg_catalog.pg_publication p WHERE s.slot = $1 AND p.pubname <> $2
        AND p.oid::text = pg_catalog.jsonb_path_query_first(s.publication, '$[*].publication') ->> 'oid'";
    let values = [&names.slot, &names.publication].map(|name| (name as _, Type::TEXT));
    client.query_typed_one(text, &values).await?.try_get(0)
}

/// Lists the slots other than `slot` that read the publication with this OID, if there are any.
pub async fn other_users_of_publication(
    client: &Client,
    slot: &str,
    oid: i64,
    name: &str,
) -> Result<Option<String>, Error> {
    // The path finds the OID in the fingerprint of one table, or in each of several. A slot that awaits `recover` has only the name.
    let text = "SELECT pg_catalog.string_agg(slot, ', ' ORDER BY slot) FROM walpost.slot
        WHERE slot <> $1 AND (publication_name = $3
          OR pg_catalog.jsonb_path_exists(publication, '$.publication.oid ? (@ == $oid)', pg_catalog.jsonb_build_object('oid', $2)))";
    let values = [
        (&slot as _, Type::TEXT),
        (&oid as _, Type::INT8),
        (&name as _, Type::TEXT),
    ];
    client.query_typed_one(text, &values).await?.try_get(0)
}
