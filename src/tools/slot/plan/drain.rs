//! Decides when `walpost drain` may wait, and when it is done. It changes nothing.

use super::on_primary;
use crate::{
    base::error::Stop,
    core::wal::position::Lsn,
    postgres::slot::{
        diagnosis::health,
        facts::{Names, SlotFacts},
        health::unmoved,
    },
};

/// The server cuts an application's name to this many bytes.
const LONGEST_NAME: usize = 63;

/// Fails if waiting cannot help.
pub fn may_wait(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    on_primary(facts, "drain")?;
    health(facts, names).map(drop)
}

/// All that was committed up to `target` is in Kafka or a dead letter. Rows in flight are later ones then.
pub fn is_drained(facts: &SlotFacts, names: &Names, target: Lsn) -> Result<bool, Stop> {
    let is_reached = facts.confirmed() >= Some(target) && facts.unfinished().next().is_none();
    unmoved(facts, names)?;
    // Within the reserve only a publisher can tell: it reads on from there, or has written the position down.
    let reader = facts.holder.as_ref().and_then(|h| h.application.as_deref());
    let ours = format!("walpost:{}", names.slot);
    let is_publisher = reader == Some(ours.get(..LONGEST_NAME).unwrap_or(&ours));
    Ok(is_reached && (is_publisher || facts.state.has_confirmed(target)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        base::error::Exit,
        postgres::slot::facts::tests::{facts, names, state_with},
    };

    #[test]
    fn rows_that_were_committed_later_are_not_waited_for() {
        let facts = facts();
        let confirmed = facts.confirmed().unwrap();
        assert!(is_drained(&facts, &names(), confirmed).unwrap());
        assert!(!is_drained(&facts, &names(), Lsn::new(confirmed.bytes() + 1)).unwrap());
    }

    #[test]
    fn a_slot_that_another_program_moved_is_not_drained() {
        let mut facts = facts();
        let confirmed = facts.confirmed().unwrap();
        facts.state = state_with(json!({"reserved_lsn": Lsn::new(confirmed.bytes() - 1)}));
        let stop = is_drained(&facts, &names(), confirmed).unwrap_err();
        assert_eq!(stop.exit, Exit::Slot);
        // Also if that was before the command began.
        let later = Lsn::new(confirmed.bytes() + 1);
        let stop = is_drained(&facts, &names(), later).unwrap_err();
        assert_eq!(stop.exit, Exit::Slot);
    }

    #[test]
    fn a_publisher_is_known_by_a_name_that_the_server_has_cut() {
        let (mut facts, mut names) = (facts(), names());
        names.slot = "s".repeat(63);
        let application = format!("walpost:{}", names.slot);
        facts.holder.as_mut().unwrap().application = Some(application[..63].into());
        assert!(is_drained(&facts, &names, facts.confirmed().unwrap()).unwrap());
    }

    #[test]
    fn a_position_that_no_publisher_stands_for_is_not_drained() {
        let mut facts = facts();
        let confirmed = facts.confirmed().unwrap();
        for other in ["pg_recvlogical", "walpost:skip"] {
            facts.holder.as_mut().unwrap().application = Some(other.into());
            assert!(!is_drained(&facts, &names(), confirmed).unwrap());
        }
        facts.holder = None;
        assert!(!is_drained(&facts, &names(), confirmed).unwrap());
        // As after a clean stop.
        facts.state = state_with(json!({"confirmed_lsn": confirmed}));
        assert!(is_drained(&facts, &names(), confirmed).unwrap());
    }
}
