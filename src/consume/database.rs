//! The consumer's database as a [`Session`]: the transactions of a partition, its position, and the
//! versions of keys. The inbox, dead letters and the handler's function each have a module.

pub mod function;
mod inbox;
mod letters;
mod link;
pub mod statements;

use std::{collections::HashMap, sync::Arc};

use futures_util::future::{join, join_all, join3};
use tokio_postgres::types::Type;
use tracing::info;

pub use self::link::Lost;
use self::link::{Link, Typed};
use super::{
    consumer::Consumer,
    core::{
        Answer, DeadLetter, DeadLetterEnd, Known, Lookup, NewDeadLetter, Owned, Record, Session,
        Token,
    },
    deadlocks::Deadlocks,
    start,
};
use crate::{
    error::{Exit, Failure},
    postgres::client::conninfo::ConnInfo,
    stop,
};

/// Bytes of dead letters that follow another in its call, at most. More than a batch of records has, so that a key catches up.
const FOLLOWER_BYTES: i64 = 1 << 20;

/// A connection of a worker.
pub struct Connection {
    link: Link,
    consumer: Arc<Consumer>,
    /// The partition of the transaction that is open.
    open: Option<i32>,
    deadlocks: Arc<Deadlocks>,
}

impl Connection {
    pub(super) async fn open(
        info: &ConnInfo,
        consumer: Arc<Consumer>,
        deadlocks: Arc<Deadlocks>,
    ) -> Result<Self, Failure> {
        let link = Link::open(info, &consumer).await?;
        Ok(Connection {
            link,
            consumer,
            open: None,
            deadlocks,
        })
    }

    /// No transaction is open, so that another partition may use it.
    pub fn is_free(&self) -> bool {
        self.open.is_none() && self.link.is_alive()
    }

    /// Records that Kafka does not have this offset.
    pub async fn refused(&self, owned: &Owned, offset: i64) -> Result<(), Lost> {
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&offset, Type::INT8),
            (&owned.gaps_accepted, Type::INT4),
        ];
        self.link
            .query(statements::REFUSED, &values)
            .await
            .map(drop)
    }

    /// Gives open dead letters the ids that `consumer.event_id` names today. It happens before any
    /// record is read, so that a repeat of such an event finds its claim.
    async fn update_ids(&mut self, owned: &Owned) -> Result<(), Lost> {
        let mut after = 0;
        while let Some(page) =
            letters::changed_ids(&self.link, &self.consumer, owned.partition, after).await?
        {
            after = page.last;
            if !page.changed.is_empty() {
                self.rename(owned, &page.changed).await?;
            }
        }
        Ok(())
    }

    /// Gives dead letters these event ids, in order. One whose event is known already is a repeat, and is resolved.
    async fn rename(&mut self, owned: &Owned, changed: &[(i64, String)]) -> Result<(), Lost> {
        if !self.begin(owned).await? {
            return Ok(());
        }
        let mut repeats = 0;
        for (id, event_id) in changed {
            let values: [Typed<'_>; 2] = [(id, Type::INT8), (event_id, Type::TEXT)];
            let renamed = self.link.query(statements::RENAME, &values).await?;
            if renamed.is_empty() {
                letters::resolve_all(&self.link, &[*id]).await?;
                self.link.query(statements::RELEASE, &values[..1]).await?;
                repeats += 1;
            }
        }
        self.link.run("COMMIT").await?;
        self.open = None;
        let (count, attribute) = (changed.len(), &self.consumer.event_id);
        info!(
            partition = owned.partition,
            "{count} dead letters have their ids in {attribute}; {repeats} of them are repeats, and are resolved"
        );
        Ok(())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.is_free() {
            self.link.abort();
        }
    }
}

impl Session for Connection {
    type Lost = Lost;

    async fn take_over(&mut self, partition: i32) -> Result<Owned, Lost> {
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&self.consumer.topic, Type::TEXT),
            (&token, Type::INT8),
        ];
        let rows = self.link.query(statements::TAKE_OVER, &values).await?;
        let gone = || {
            let name = &self.consumer.name;
            let text = "the database was put back to before its first start; start it again";
            Lost(
                stop!(
                    Exit::Error,
                    "consumer {name} has no positions any more: {text}"
                )
                .into(),
            )
        };
        let row = rows.first().ok_or_else(gone)?;
        if row.try_get(1)? {
            let why = format!("partition {partition}{}", start::REFUSED);
            return Err(Lost(start::missing(&self.consumer, &why, start::GO_ON)));
        }
        let owned = Owned {
            partition,
            token: Token(token),
            position: row.try_get(0)?,
            gaps_accepted: row.try_get(2)?,
        };
        self.update_ids(&owned).await?;
        Ok(owned)
    }

    async fn begin(&mut self, owned: &Owned) -> Result<bool, Lost> {
        self.open = Some(owned.partition);
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.token.0, Type::INT8),
        ];
        let begun = self.link.run("BEGIN");
        let turn = async {
            if self.deadlocks.is_recent() {
                // The topics of a consumer share its function, and so the rows that it changes.
                let name: [Typed<'_>; 1] = [(&self.consumer.configured_name, Type::TEXT)];
                self.link.query(statements::TAKE_TURN, &name).await?;
            }
            Ok::<(), Lost>(())
        };
        let locked = self.link.query(statements::LOCK, &values);
        let (begun, turn, locked) = join3(begun, turn, locked).await;
        begun.and(turn)?;
        let is_ours = !locked?.is_empty();
        if !is_ours {
            self.rollback().await?;
        }
        Ok(is_ours)
    }

    async fn rest(&mut self, owned: &Owned) -> Result<Option<bool>, Lost> {
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.token.0, Type::INT8),
        ];
        let rows = self.link.query(statements::rest(), &values).await?;
        Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
    }

    async fn claim(&mut self, records: &[&Record]) -> Result<Known, Lost> {
        let partition = self.open.unwrap_or_default();
        inbox::claim(&self.link, &self.consumer, partition, records).await
    }

    async fn unclaim(&mut self, records: &[&Record]) -> Result<(), Lost> {
        inbox::unclaim(&self.link, &self.consumer, records).await
    }

    async fn versions(&mut self, keys: &[&[u8]]) -> Result<Vec<(Vec<u8>, i64)>, Lost> {
        let values: [Typed<'_>; 2] = [
            (&self.consumer.name, Type::TEXT),
            (&keys, Type::BYTEA_ARRAY),
        ];
        if self.open.is_some() {
            self.link.query(statements::LOCK_VERSIONS, &values).await?;
        }
        let rows = self.link.query(statements::VERSIONS, &values).await?;
        rows.iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect()
    }

    async fn raise_versions(&mut self, versions: &HashMap<Vec<u8>, i64>) -> Result<(), Lost> {
        let (keys, versions): (Vec<&Vec<u8>>, Vec<&i64>) = versions.iter().unzip();
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&keys, Type::BYTEA_ARRAY),
            (&versions, Type::INT8_ARRAY),
        ];
        self.link
            .query(statements::RAISE_VERSIONS, &values)
            .await
            .map(drop)
    }

    async fn call(&mut self, records: &[&Record]) -> Result<Answer, Lost> {
        function::call(&self.link, &self.consumer, &self.deadlocks, records).await
    }

    async fn letter(&mut self, except: &[i64]) -> Result<Option<DeadLetter>, Lost> {
        let partition = self.open.unwrap_or_default();
        let values: [Typed<'_>; 3] = [
            (&self.consumer.name, Type::TEXT),
            (&partition, Type::INT4),
            (&except, Type::INT8_ARRAY),
        ];
        let row = self.link.query(statements::letter(), &values).await?.pop();
        match row {
            Some(row) => letters::from_row(&self.consumer, partition, &row)
                .await
                .map(Some),
            None => Ok(None),
        }
    }

    async fn followers(
        &mut self,
        letter: &DeadLetter,
        most: usize,
    ) -> Result<Vec<DeadLetter>, Lost> {
        let most = most as i64;
        let values: [Typed<'_>; 6] = [
            (&self.consumer.name, Type::TEXT),
            (&letter.record.partition, Type::INT4),
            (&letter.record.key, Type::BYTEA),
            (&letter.id, Type::INT8),
            (&most, Type::INT8),
            (&FOLLOWER_BYTES, Type::INT8),
        ];
        let rows = self.link.query(statements::followers(), &values).await?;
        let partition = self.open.unwrap_or_default();
        let mut followers = Vec::new();
        for row in &rows {
            followers.push(letters::from_row(&self.consumer, partition, row).await?);
        }
        Ok(followers)
    }

    async fn resolve(&mut self, followers: &[DeadLetter]) -> Result<(), Lost> {
        let ids: Vec<_> = followers.iter().map(|letter| letter.id).collect();
        letters::resolve_all(&self.link, &ids).await
    }

    async fn end_letter(&mut self, id: i64, end: &DeadLetterEnd) -> Result<(), Lost> {
        letters::end(&self.link, id, end).await
    }

    async fn commit(&mut self, owned: &Owned, new: &[NewDeadLetter<'_>]) -> Result<Token, Lost> {
        let (link, consumer) = (&self.link, &self.consumer);
        for written in join_all(new.iter().map(|one| letters::insert(link, consumer, one))).await {
            written?;
        }
        let token: i64 = rand::random();
        let values: [Typed<'_>; 4] = [
            (&self.consumer.name, Type::TEXT),
            (&owned.partition, Type::INT4),
            (&owned.position, Type::INT8),
            (&token, Type::INT8),
        ];
        let moved = self.link.query(statements::MOVE, &values);
        // Of a transaction that failed it makes a rollback: what was written before tells.
        let (moved, committed) = join(moved, self.link.run("COMMIT")).await;
        moved?;
        committed?;
        self.open = None;
        Ok(Token(token))
    }

    async fn rollback(&mut self) -> Result<(), Lost> {
        self.link.run("ROLLBACK").await?;
        self.open = None;
        Ok(())
    }
}

impl Lookup for Connection {
    async fn look_up(&mut self, owned: &Owned, records: &[&Record]) -> Result<Option<Known>, Lost> {
        inbox::look_up(&self.link, &self.consumer, owned, records).await
    }
}
