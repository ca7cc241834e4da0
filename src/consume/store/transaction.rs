//! What a connection keeps of its open transaction. All of it ends with the commit or the rollback.

use std::collections::HashMap;

use super::{inbox, statement::RowAddress, table::OpenTable};
use crate::consume::core::ConsumerRecord;

pub struct OpenTransaction {
    partition: i32,
    /// The address of the partition's row, once the fence has returned it.
    address: Option<RowAddress>,
    /// The fence has found that no dead letter is due, and this transaction has made none due.
    has_none_due: bool,
    /// By offset, the longer names that the claim has chosen in place of event ids.
    names: HashMap<i64, String>,
    /// The table of handler `table`, once it is locked.
    table: Option<OpenTable>,
}

impl OpenTransaction {
    pub fn new(partition: i32) -> Self {
        OpenTransaction {
            partition,
            address: None,
            has_none_due: false,
            names: HashMap::new(),
            table: None,
        }
    }

    pub fn partition(&self) -> i32 {
        self.partition
    }

    pub fn address(&self) -> Option<RowAddress> {
        self.address
    }

    pub fn record_fence(&mut self, address: RowAddress) {
        self.address = Some(address);
    }

    pub fn has_none_due(&self) -> bool {
        self.has_none_due
    }

    pub fn record_none_due(&mut self) {
        self.has_none_due = true;
    }

    /// Notes a write that may have made a dead letter due.
    pub fn expect_due(&mut self) {
        self.has_none_due = false;
    }

    pub fn table(&self) -> Option<&OpenTable> {
        self.table.as_ref()
    }

    pub fn table_mut(&mut self) -> Option<&mut OpenTable> {
        self.table.as_mut()
    }

    pub fn take_table(&mut self) -> Option<OpenTable> {
        self.table.take()
    }

    pub fn record_table(&mut self, table: OpenTable) {
        self.table = Some(table);
    }

    pub fn record_names(&mut self, names: &HashMap<i64, String>) {
        self.names.clone_from(names);
    }

    /// Returns the name that the record has in the inbox and as a dead letter: its longer name, or else its id.
    pub fn name_of<'a>(&'a self, record: &'a ConsumerRecord) -> &'a str {
        inbox::name_of(&self.names, record)
    }
}
