//! The records of one transaction, and what its receipt must say about them.

use std::collections::BTreeMap;

use crate::core::{
    ledger::Seq,
    receipt::{
        RUN_BYTES,
        offsets::{ENTRY_BYTES, FirstOffset, MAX_ENTRY_BYTES},
    },
    record::mapper::Record,
    sink::{LaneId, kafka::DeliveryReport},
};

#[derive(Default)]
pub struct TransactionContents {
    records: usize,
    record_bytes: usize,
    /// An upper bound for the bytes with which the receipt names these records and their partitions.
    receipt_bytes: usize,
    acknowledged: Vec<Seq>,
    /// Each offset is the lowest one that was acknowledged so far.
    partitions: BTreeMap<(LaneId, i32), FirstOffset>,
}

impl TransactionContents {
    pub fn records(&self) -> usize {
        self.records
    }

    pub fn bytes(&self) -> usize {
        self.record_bytes
    }

    pub fn unacknowledged(&self) -> usize {
        self.records - self.acknowledged.len()
    }

    /// Returns whether any further record could be named in a receipt that has `room` bytes for that.
    pub fn fits_another(&self, room: usize) -> bool {
        self.receipt_bytes + RUN_BYTES + MAX_ENTRY_BYTES <= room
    }

    /// Returns how many of those bytes are certain to stay unused.
    pub fn spare_bytes(&self, room: usize) -> usize {
        room.saturating_sub(self.receipt_bytes)
    }

    pub fn add(&mut self, lane: LaneId, partition: i32, record: &Record<'_>) {
        self.records += 1;
        self.record_bytes += record.size();
        self.receipt_bytes += RUN_BYTES;
        self.partitions.entry((lane, partition)).or_insert_with(|| {
            self.receipt_bytes += ENTRY_BYTES + record.topic.len();
            FirstOffset::new(record.topic, partition, i64::MAX)
        });
    }

    pub fn acknowledge(&mut self, lane: LaneId, delivery: &DeliveryReport) {
        self.acknowledged.push(delivery.seq);
        let first = self.partitions.get_mut(&(lane, delivery.partition));
        let first = first.expect("a record goes to the partition that it names");
        first.offset = first.offset.min(delivery.offset);
    }

    /// Returns the acknowledged records, oldest first. The ledger settles its oldest row most quickly.
    pub fn sorted(&mut self) -> &[Seq] {
        self.acknowledged.sort();
        &self.acknowledged
    }

    /// Gives up the first offsets, which are final once all records are acknowledged.
    pub fn take_offsets(&mut self) -> Vec<FirstOffset> {
        std::mem::take(&mut self.partitions).into_values().collect()
    }

    /// Empties the transaction, and returns its acknowledged records.
    pub fn drain(&mut self) -> impl Iterator<Item = Seq> {
        self.records = 0;
        self.record_bytes = 0;
        self.receipt_bytes = 0;
        self.partitions.clear();
        self.acknowledged.drain(..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{receipt, record::headers::Headers};

    #[test]
    fn runs_and_offsets_fit_the_receipt_however_many_partitions_there_are() {
        for (largest, topics, name_length) in
            [(1000, 9, 249), (1 << 20, 9000, 249), (1 << 20, 1, 9)]
        {
            let room = receipt::room(largest);
            let mut contents = TransactionContents::default();
            while contents.fits_another(room) {
                let lane = contents.records() % topics;
                let record = Record {
                    topic: &format!("{lane:0name_length$}"),
                    key: None,
                    headers: &mut Headers::default(),
                    timestamp: 1,
                    partition: None,
                    payload: None,
                };
                let partition = contents.records() as i32 % 2000;
                contents.add(LaneId::new(lane), partition, &record);
            }
            let offsets = contents.take_offsets();
            let headers =
                receipt::offsets::to_headers(&offsets, &offsets, contents.spare_bytes(room));
            let header_bytes: usize = headers.iter().map(|(_, value)| value.len()).sum();
            let bytes = header_bytes + contents.records() * RUN_BYTES;
            assert!(room / 2 < bytes && bytes <= room, "{bytes} of {room}");
        }
    }
}
