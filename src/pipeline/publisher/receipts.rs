//! The step that exactly-once delivery adds before a stream or a backfill: fencing the last
//! publisher in Kafka, and learning from its receipts what it has delivered.

use super::slot::Slot;
use crate::{
    base::error::Failure,
    core::{
        dead_letter::messages::Owner,
        receipt::{Delivered, Subject},
        wal::position::Lsn,
    },
    observe::snapshot::Role,
    pipeline::driver::Driver,
    postgres::slot::facts::SlotFacts,
    sink::SinkIo,
};

/// Returns the rows to skip; `None` without the mode. The caller holds the slot's locks, and `facts`
/// are from just before its take-over.
pub async fn read(
    slot: &Slot,
    driver: &mut Driver<impl SinkIo>,
    facts: &SlotFacts,
    owner: &Owner,
    start: Lsn,
) -> Result<Option<Delivered>, Failure> {
    let (config, database) = (driver.config(), &slot.info().database);
    if !config.delivery.is_exactly_once() {
        return Ok(None);
    }
    // Kafka may keep this waiting, and the slot is no other publisher's any more.
    if slot.state().lock().role == Role::Standby {
        slot.state().set_role(Role::None, None);
    }
    let record = facts.record.as_ref();
    let once_epochs = record.and_then(|record| record.once_epochs).unwrap_or(0) + 1;
    let subject = Subject {
        transactional_id: config.transactional_id(&facts.server.system_identifier, database),
        publication: config.postgres.publication.clone(),
        generation: owner.generation,
        topics: config.topic_rules(),
        other_epochs: owner.epoch - once_epochs,
        is_backfill: facts.to_publish().is_some(),
        start,
        repeats_to: facts.repeats_to(),
    };
    let topic = config.receipts_topic(database);
    driver.read_receipts(topic, subject).await.map(Some)
}
