//! Selects the message of a file that an event is sent as.

use std::collections::HashSet;

use prost_reflect::MessageDescriptor;

use super::ProtoFile;
use crate::codec::{
    error::{Mismatch, SchemaError, list, shorten},
    event::{Doubt, Event, rate_name},
    wire::write_long,
};

#[derive(Debug)]
pub struct Messages {
    /// Outer messages come first.
    all: Vec<Message>,
    /// The position of the one that is sent unless an event selects another.
    usual: usize,
    /// The positions of those that could be events but are not sent, if nothing has chosen `usual`.
    unsent: Vec<usize>,
}

#[derive(Debug)]
struct Message {
    descriptor: MessageDescriptor,
    /// The indexes that lead to it from the top of the file.
    path: Vec<usize>,
}

impl Message {
    fn rate(&self, text: &str) -> Option<usize> {
        let (full, package) = (self.descriptor.full_name(), self.descriptor.package_name());
        let in_package = full[package.len()..].trim_start_matches('.');
        rate_name(text, full, in_package)
    }
}

fn messages_of(file: &ProtoFile) -> Vec<Message> {
    let children = |parent: Option<&Message>| -> Vec<Message> {
        let path = parent.map_or(&[][..], |parent| &parent.path);
        let children = file.children(parent.map(|parent| &parent.descriptor));
        let children = children.into_iter().enumerate();
        let children = children.filter(|(_, child)| !child.is_map_entry());
        let message = |(index, descriptor)| Message {
            descriptor,
            path: [path, &[index]].concat(),
        };
        children.map(message).collect()
    };
    let (mut all, mut next) = (children(None), 0);
    while next < all.len() {
        all.extend(children(Some(&all[next])));
        next += 1;
    }
    all
}

/// Returns the position of the message that the text names best.
fn find(all: &[Message], text: &str) -> Option<usize> {
    let rates = all.iter().enumerate().rev();
    let rates = rates.filter_map(|(position, message)| Some((position, message.rate(text)?)));
    let (position, _) = rates.max_by_key(|(_, rate)| *rate)?;
    Some(position)
}

impl Messages {
    /// `name`: the message to send, by default the first.
    pub fn new(file: &ProtoFile, name: Option<&str>) -> Result<Messages, SchemaError> {
        let (wanted, all) = (file.message(name)?, messages_of(file));
        let usual = all.iter().position(|it| it.descriptor == wanted);
        let usual = usual.ok_or_else(|| SchemaError::new("the schema defines no message"))?;
        let fields = all.iter().flat_map(|it| it.descriptor.fields());
        let parts = fields.filter_map(|it| Some(it.kind().as_message()?.full_name().to_owned()));
        let parts: HashSet<_> = parts.collect();
        let is_unsent = |at: &usize| {
            name.is_none() && *at != usual && !parts.contains(all[*at].descriptor.full_name())
        };
        let unsent = (0..all.len()).filter(is_unsent).collect();
        Ok(Messages { all, usual, unsent })
    }

    /// Returns the full name of the file's message that the text names.
    pub fn full_name(file: &ProtoFile, text: &str) -> Option<String> {
        let all = messages_of(file);
        Some(all[find(&all, text)?].descriptor.full_name().to_owned())
    }

    pub fn usual(&self) -> &MessageDescriptor {
        &self.all[self.usual].descriptor
    }

    /// Returns the event's message, and appends the path to it: a count and the indexes, or one
    /// zero for the first message.
    pub fn select(
        &self,
        event: Event<'_>,
        out: &mut Vec<u8>,
        doubts: &mut Vec<Doubt>,
    ) -> Result<&MessageDescriptor, Mismatch> {
        let position = match event.message {
            Some(name) => find(&self.all, name).ok_or_else(|| self.lacks(name))?,
            None if self.unsent.is_empty() => self.usual,
            None => {
                let named = find(&self.all, event.event_type);
                let unsent = named.filter(|position| self.unsent.contains(position));
                doubts.extend(unsent.map(Doubt::Message));
                self.usual
            }
        };
        let Message { descriptor, path } = &self.all[position];
        let path = if path[..] == [0] { &[] } else { &path[..] };
        write_long(out, path.len() as i64);
        for index in path {
            write_long(out, *index as i64);
        }
        Ok(descriptor)
    }

    #[cold]
    fn lacks(&self, name: &str) -> Mismatch {
        let names = list(self.all.iter().map(|it| it.descriptor.full_name()));
        let after = format!(", but the schema has only {names}");
        Mismatch::quoting("`protobuf_message` gives ", shorten(name, 100), &after)
    }

    pub fn describe_unsent(&self, position: usize) -> String {
        format!(
            "an event's type names message {}, but the event is sent as the first message, {}",
            self.all[position].descriptor.full_name(),
            self.usual().full_name()
        )
    }
}
