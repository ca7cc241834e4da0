//! `consumer.types` and `consumer.delete_types`: what a table does with an event because of its type.

use crate::{
    config,
    consume::core::{ConsumerRecord, TypeRole},
    core::dead_letter::messages::Fault,
};

#[derive(Clone)]
pub struct TypeLists {
    /// Empty: all.
    applied: Vec<String>,
    deleting: Vec<String>,
}

impl TypeLists {
    pub fn new(section: &config::Consumer) -> Self {
        TypeLists {
            applied: section.types.clone(),
            deleting: section.delete_types.clone(),
        }
    }

    pub fn takes_all(&self) -> bool {
        self.applied.is_empty()
    }

    /// Fails for an event without a type, if its type matters.
    pub fn role_of(&self, record: &ConsumerRecord) -> Result<TypeRole, Fault> {
        if record.value.is_none() || self.applied.is_empty() && self.deleting.is_empty() {
            return Ok(TypeRole::Applied);
        }
        match &record.event_type {
            Some(name) if self.deleting.contains(name) => Ok(TypeRole::Deleting),
            Some(name) if self.applied.is_empty() || self.applied.contains(name) => {
                Ok(TypeRole::Applied)
            }
            Some(_) => Ok(TypeRole::Unlisted),
            None => {
                let text = "the event has no type, which `types` and `delete_types` need; consumer.event_type names it";
                Err(Fault::event("no_type", text.into()))
            }
        }
    }
}
