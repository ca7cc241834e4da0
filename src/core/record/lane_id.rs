//! The number of a destination. It stands here, below the lanes, because rows and held keys have one.

/// Identifies a lane. Lanes are numbered from 0 in the order of their first use, and never removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneId(usize);

impl LaneId {
    pub const fn new(index: usize) -> Self {
        LaneId(index)
    }

    pub const fn index(self) -> usize {
        self.0
    }
}
