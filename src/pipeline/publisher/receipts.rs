//! The step that exactly-once delivery adds before a stream or a backfill: fencing the last
//! publisher in Kafka, and learning from its receipts what it has delivered.

use tracing::warn;

use super::slot::SlotKeeper;
use crate::{
    base::error::Failure,
    core::{
        dead_letter::messages::SlotOwner,
        receipt::{Delivered, Run, Subject},
        wal::position::Lsn,
    },
    observe::snapshot::Role,
    pipeline::driver::Driver,
    postgres::slot::facts::SlotFacts,
    sink::SinkIo,
};

/// Returns the rows to skip and the dead letters to resolve, or `None` without exactly-once delivery.
/// The caller holds the slot's locks, and `facts` are from just before its take-over.
pub async fn read(
    slot: &SlotKeeper,
    driver: &mut Driver<impl SinkIo>,
    facts: &SlotFacts,
    owner: &SlotOwner,
    start: Lsn,
) -> Result<Option<(Delivered, Vec<Run>)>, Failure> {
    let (config, database) = (driver.config(), &slot.info().database);
    let record = facts.state.record();
    if !config.delivery.is_exactly_once() {
        // This may be a standby that was not restarted with the new setting.
        if record.and_then(|record| record.last_once_epoch) == Some(owner.epoch - 1) {
            warn!(
                "events since {start} may arrive twice, because this publisher lacks the last one's \
                 `delivery.guarantee = \"exactly-once\"`"
            );
        }
        return Ok(None);
    }
    // Kafka may keep this waiting, and the slot is no other publisher's any more.
    if slot.state().lock().role == Role::Standby {
        slot.state().set_role(Role::None, None);
    }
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
