//! A *cutoff* is a snapshot with the end of the WAL. A slot that has passed that LSN has passed all rows of the snapshot, so a
//! cutoff stands for any number of rows.

use tokio_postgres::Row;

use super::Marker;
use crate::{
    core::wal::position::Lsn,
    postgres::client::{predicate::Predicate, quote::literal},
};

/// It is valid only on the connection that has read it.
#[derive(Clone, Debug)]
pub struct Cutoff {
    pub lsn: Lsn,
    /// As SQL.
    snapshot: String,
}

impl Cutoff {
    pub(super) fn parse(row: &Row) -> anyhow::Result<Cutoff> {
        let snapshot = literal(row.try_get("snapshot")?);
        Ok(Cutoff {
            lsn: row.try_get::<_, &str>("lsn")?.parse()?,
            snapshot: format!("{snapshot}::pg_catalog.pg_snapshot"),
        })
    }

    /// Selects rows whose `writer` had committed at the cutoff. It may leave out some of those.
    pub(super) fn has_committed(&self, marker: Marker<'_>, writer: &str) -> Predicate {
        Predicate::sql(marking_sql!(
            marker,
            "is_before_cutoff",
            writer = writer,
            snapshot = self.snapshot
        ))
    }

    /// Selects all rows whose `writer` had committed at the cutoff, and some whose writer was still open.
    pub(super) fn has_begun(&self, writer: &str) -> Predicate {
        let snapshot = &self.snapshot;
        Predicate::sql(format!(
            "{writer} < pg_catalog.pg_snapshot_xmax({snapshot})::text::bigint"
        ))
    }
}
