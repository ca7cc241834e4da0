//! The unit of ordering for dead letters. It is defined here because the ledger stores it with each
//! dead letter that is redelivered.

use super::lane_id::LaneId;

/// A key in one lane. Events without a key have no order, and so no `HoldKey`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HoldKey {
    /// 0 for all tables with `on_poison = "hold-key"`, whose rows wait for each other. Every other
    /// table has its own group, which only contains rows that were held under an earlier setting.
    pub group: usize,
    /// The lane with the empty name if the row could not be routed.
    pub lane: LaneId,
    pub key: Box<[u8]>,
}

/// The hold from which a dead letter was taken for redelivery.
#[derive(Clone, Debug)]
pub struct Release {
    pub key: HoldKey,
    /// Distinguishes this hold from a later one of the same key.
    pub hold_id: u64,
    /// The revision of the held keys at the request. A later one means that an event failed since.
    pub revision: u64,
}
