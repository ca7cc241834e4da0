//! How many letters there are and how large their tables are.

use tokio_postgres::{
    Client, Error, Row,
    error::SqlState,
    types::{ToSql, Type},
};

use super::fate::WAS_RESENT;
use crate::{
    config::Config,
    core::{dead_letter::messages::DeadLetterCounts, record::mapping::OnPoison},
    postgres::{
        client::sql::FromJson,
        slot::letter_status::{HELD, IGNORED, OPEN, statement},
    },
};

/// The slot's letters, at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    pub letters: DeadLetterCounts,
    /// Keys whose later rows wait behind a letter.
    pub held_keys: u64,
}

/// The tables, by their names in letters, whose policy is `hold-key`.
pub fn holding(config: &Config) -> Vec<String> {
    let tables = config.outbox.iter();
    tables
        .filter(|outbox| outbox.on_poison == OnPoison::HoldKey)
        .map(|outbox| outbox.table.to_string())
        .collect()
}

/// Of tables that are `holding`, each letter that is open holds its key; of others only keys that
/// have held rows from before are held on. An event that is sent again holds none. `None`: no right
/// to look.
pub async fn count(
    client: &Client,
    slot: &str,
    holding: &[String],
) -> Result<Option<Counted>, Error> {
    let text = statement!(
        "SELECT (SELECT pg_catalog.json_object_agg(status, letters)
          FROM (SELECT status, pg_catalog.count(*) AS letters FROM walpost.dead_letter WHERE slot = $1 GROUP BY status) AS by_status),
        (SELECT pg_catalog.count(*) FROM (SELECT FROM walpost.dead_letter
          WHERE slot = $1 AND {OPEN} AND key IS NOT NULL AND position_lsn IS NOT NULL
          GROUP BY topic, key HAVING pg_catalog.bool_or(outbox = ANY ($2) OR {HELD} OR held_behind IS NOT NULL)) AS keys)"
    );
    let values: &[(&(dyn ToSql + Sync), Type)] =
        &[(&slot, Type::TEXT), (&holding, Type::TEXT_ARRAY)];
    let rows = match client.query_typed(text, values).await {
        Ok(rows) => rows,
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => return Ok(None),
        Err(error) => return Err(error),
    };
    let letters: Option<FromJson<DeadLetterCounts>> = rows[0].try_get(0)?;
    let held_keys: i64 = rows[0].try_get(1)?;
    Ok(Some(Counted {
        letters: letters.map_or_else(DeadLetterCounts::default, |FromJson(letters)| letters),
        held_keys: held_keys.cast_unsigned(),
    }))
}

/// How many events each slot has in open letters, which are not published. `None`: no right to look.
pub async fn open(client: &Client) -> Result<Option<Vec<(String, i64)>>, Error> {
    let text = statement!(
        "SELECT slot, pg_catalog.count(*) FROM walpost.dead_letter WHERE {OPEN}
        GROUP BY slot ORDER BY slot"
    );
    match client.query_typed(text, &[]).await {
        Ok(rows) => {
            let count = |row: &Row| Ok((row.try_get(0)?, row.try_get(1)?));
            rows.iter().map(count).collect::<Result<_, _>>().map(Some)
        }
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The same of one slot.
pub async fn open_of(client: &Client, slot: &str) -> Result<Option<i64>, Error> {
    let open = open(client).await?;
    let of = |open: Vec<(String, i64)>| open.into_iter().find(|(of, _)| of == slot);
    Ok(open.map(|open| of(open).map_or(0, |(_, count)| count)))
}

/// Whether a slot's open dead letters can be put into the order of their rows.
#[derive(Clone, Copy, Debug, Default)]
pub struct LetterOrder {
    pub open: u64,
    /// Two of one key have the same value of `order_by`.
    pub has_ties: bool,
    /// One with a key has none.
    pub has_unranked: bool,
}

/// Finds nothing without the right to look.
pub async fn letter_order(client: &Client, slot: &str) -> Result<LetterOrder, Error> {
    let text = statement!(
        "SELECT coalesce(pg_catalog.sum(letters), 0)::int8, pg_catalog.bool_or(is_keyed AND is_ranked AND letters > 1) IS TRUE,
           pg_catalog.bool_or(is_keyed AND NOT is_ranked) IS TRUE
         FROM (SELECT pg_catalog.count(*) AS letters, key IS NOT NULL AS is_keyed, order_by IS NOT NULL AS is_ranked FROM walpost.dead_letter
           WHERE slot = $1 AND {OPEN} AND position_lsn IS NOT NULL GROUP BY outbox, topic, key, order_by) g"
    );
    match client.query_typed_one(text, &[(&slot, Type::TEXT)]).await {
        Ok(row) => Ok(LetterOrder {
            open: row.try_get::<_, i64>(0)?.cast_unsigned(),
            has_ties: row.try_get(1)?,
            has_unranked: row.try_get(2)?,
        }),
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            Ok(LetterOrder::default())
        }
        Err(error) => Err(error),
    }
}

/// Bytes on disk with indexes, of all slots together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    pub letters: u64,
    pub audit_log: u64,
}

pub async fn sizes(client: &Client) -> Result<Sizes, Error> {
    let text = "SELECT pg_catalog.pg_total_relation_size('walpost.dead_letter'), pg_catalog.pg_total_relation_size('walpost.audit_log')";
    let row = &client.query_typed(text, &[]).await?[0];
    let size = |column| row.try_get(column).map(i64::cast_unsigned);
    Ok(Sizes {
        letters: size(0)?,
        audit_log: size(1)?,
    })
}

/// Returns the table and the event id of the slot's newest ignored dead letters, except those that were resent.
pub async fn ignored_events(
    client: &Client,
    slot: &str,
    limit: i64,
) -> Result<Vec<(String, String)>, Error> {
    let text = format!(
        "SELECT outbox, event_id FROM walpost.dead_letter l WHERE slot = $1 AND {IGNORED} AND event_id IS NOT NULL AND NOT {WAS_RESENT}
         ORDER BY id DESC LIMIT {limit}"
    );
    let rows = client.query_typed(&text, &[(&slot, Type::TEXT)]).await?;
    rows.iter()
        .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
        .collect()
}
