//! A dump that is restored into a new cluster. Its WAL begins again, and schema `walpost` still has the old positions.

use super::*;

/// Lasts until the slot is recorded again.
#[derive(Clone, Copy)]
pub struct Restored {
    /// The first event after the restored mark.
    marked: usize,
    /// For the verdict: the first event that the old slot had not passed.
    pub(super) unpublished: usize,
}

impl Postgres {
    /// After a crash.
    pub fn restore(&mut self) {
        self.restores.push(self.disk.events);
        let marked = self.since(self.disk.noted.max(Some(self.disk.consistent)));
        let unpublished = self.first_event(self.confirmed);
        let disk = &mut self.disk;
        let marked = marked.min(disk.requested_from().unwrap_or(marked));
        disk.installed.restored.get_or_insert(Restored {
            marked,
            unpublished,
        });
        disk.installed.publication += 1;
        disk.resolved_at = 0;
        (disk.log, disk.horizons, disk.undecodable) = Default::default();
        (disk.end, disk.timeline) = (FIRST_POSITION, disk.timeline + 1);
        [self.confirmed, self.saved, self.synced] = [Lsn::new(FIRST_POSITION); 3];
        (self.standby, self.ruin, self.passed) = (None, None, 0);
        self.lose_slot();
    }

    /// Stands for the system identifier.
    pub fn cluster(&self) -> usize {
        self.restores.len()
    }

    /// Orders the commits of a later cluster after those of an earlier one, whose LSNs it uses again.
    pub fn across_clusters(&self, event: usize, commit: Lsn) -> Lsn {
        let cluster = self.restores.partition_point(|first| *first <= event) as u64;
        Lsn::new((cluster << 48) + commit.bytes())
    }

    /// The row at which the first choice of `recover` begins, as in `src/tools/recover/question/offers.rs`.
    pub fn first_choice(&self) -> usize {
        let disk = &self.disk;
        let after_removed = disk.removed.last().map(|last| last + 1);
        let marked = disk.installed.restored.map(|restored| restored.marked);
        disk.installed
            .covered
            .max(after_removed)
            .min(marked)
            .unwrap_or(0)
    }
}
