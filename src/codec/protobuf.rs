//! Protobuf, by its JSON mapping. <https://protobuf.dev/programming-guides/json/>
//!
//! The conversions are not those of prost-reflect, which passes numbers through floats and builds
//! each message in memory, at many times the size of its bytes.

mod compile;
mod decode;
mod encode;
mod messages;
mod scalar;
#[cfg(test)]
mod tests;
mod well_known;

use prost_reflect::{FileDescriptor, MessageDescriptor};

pub use self::{encode::encode, messages::Messages};
use super::{
    error::{Mismatch, SchemaError, list},
    event::TypeNames,
    source::{Purpose, Reference},
    wire::Reader,
};

/// A compiled `.proto` file.
#[derive(Clone, Debug)]
pub struct ProtoFile {
    file: FileDescriptor,
    /// Message indexes count the messages that the registered schema lists. A descriptor lists
    /// the entries of maps, and so does the text that older Confluent versions make of one.
    lists_map_entries: bool,
}

impl ProtoFile {
    pub fn compile(
        purpose: Purpose,
        text: &str,
        references: &[&Reference],
    ) -> Result<ProtoFile, SchemaError> {
        Ok(ProtoFile {
            file: compile::compile(purpose, text, references)?,
            lists_map_entries: text.contains("option map_entry")
                || compile::descriptor(text).is_some(),
        })
    }

    /// Finds a message of this file, by default the first.
    fn message(&self, name: Option<&str>) -> Result<MessageDescriptor, SchemaError> {
        let Some(name) = name else {
            let first = self.file.messages().next();
            return first.ok_or_else(|| SchemaError::new("the schema defines no message"));
        };
        let in_package = format!("{}.{name}", self.file.package_name());
        let found = [name, &in_package].into_iter().find_map(|name| {
            let message = self.file.parent_pool().get_message_by_name(name)?;
            (message.parent_file() == self.file && !message.is_map_entry()).then_some(message)
        });
        found.ok_or_else(|| {
            let names = self.file.messages().map(|m| m.full_name().to_owned());
            let names = list(names);
            SchemaError::new(format_args!(
                "the schema defines no message {name}; it has {names}"
            ))
        })
    }

    /// Lists the messages at the top of the file, or those inside `parent`.
    fn children(&self, parent: Option<&MessageDescriptor>) -> Vec<MessageDescriptor> {
        let is_listed = |child: &MessageDescriptor| self.lists_map_entries || !child.is_map_entry();
        match parent {
            Some(parent) => parent.child_messages().filter(is_listed).collect(),
            None => self.file.messages().collect(),
        }
    }

    /// Appends message indexes and a message as JSON.
    pub fn decode(
        &self,
        body: &[u8],
        out: &mut Vec<u8>,
        names: &mut TypeNames,
    ) -> Result<(), Mismatch> {
        let unknown = || Mismatch::damaged("its message indexes name no message");
        let mut reader = Reader::new(body);
        let count = u64::try_from(reader.long()?).map_err(|_| unknown())?;
        let mut message = self.file.messages().next().ok_or_else(unknown)?;
        for level in 0..count {
            let index = usize::try_from(reader.long()?).map_err(|_| unknown())?;
            let children = self.children((level > 0).then_some(&message));
            message = children.into_iter().nth(index).ok_or_else(unknown)?;
        }
        names.message = Some(message.full_name().to_owned());
        decode::decode(&message, reader.rest(), out)
    }
}

pub fn only_field(message: &MessageDescriptor) -> Option<String> {
    let mut fields = message.fields();
    let only = fields.next().filter(|_| fields.next().is_none())?;
    let is_object = well_known::of(message).is_none();
    is_object.then(|| only.name().to_owned())
}
