//! The unions in which an event's type selects the branch: the whole schema, or a field of the
//! records that wrap the event. Unions inside an event are not among them.

use super::types::{Id, Node, Shape};
use crate::codec::event::rate_name;

/// The search for wrapping records ends at this many, also in a recursive schema.
const MAX_ENVELOPES: usize = 32;

#[derive(Debug)]
pub struct Outer {
    /// The outermost record, and those that only records enclose.
    envelopes: Vec<Id>,
    /// A union occurs here once for each field that leads to it.
    unions: Vec<Id>,
}

/// The branches of one union that an event's type names best.
#[derive(Clone, Copy)]
pub struct Named<'a> {
    pub union: Id,
    event_type: &'a str,
    rate: usize,
}

impl Named<'_> {
    pub fn allows(&self, branch: &Node) -> bool {
        rate(self.event_type, branch) == Some(self.rate)
    }
}

/// Rates how well an event's type names a record.
pub fn rate(event_type: &str, node: &Node) -> Option<usize> {
    let short = node.name.rsplit('.').next()?;
    rate_name(event_type, &node.name, short).filter(|_| node.is_record())
}

fn branches(nodes: &[Node], id: Id) -> impl Iterator<Item = &Node> {
    let ids = match &nodes[id].shape {
        Shape::Union(ids) => &ids[..],
        _ => &[],
    };
    ids.iter().map(|id| &nodes[*id])
}

impl Outer {
    pub fn new(nodes: &[Node], root: Id) -> Outer {
        let (mut envelopes, mut unions) = (Vec::new(), Vec::new());
        match nodes[root].shape {
            Shape::Union(_) => unions.push(root),
            Shape::Record(..) => envelopes.push(root),
            _ => {}
        }
        let mut next = 0;
        while let Some(Shape::Record(fields, _)) = envelopes.get(next).map(|id| &nodes[*id].shape) {
            next += 1;
            for field in fields {
                let records = branches(nodes, field.id).filter(|node| node.is_record());
                if records.count() > 1 {
                    unions.push(field.id);
                } else if nodes[field.id].is_record() && envelopes.len() < MAX_ENVELOPES {
                    envelopes.push(field.id);
                }
            }
        }
        Outer { envelopes, unions }
    }

    pub fn only_union(&self) -> Option<Id> {
        match self.unions[..] {
            [only] => Some(only),
            _ => None,
        }
    }

    /// Finds the union with a record that the type names. Of two, such as `before` and `after`,
    /// neither is known to be the event.
    pub fn named<'a>(&self, nodes: &[Node], event_type: &'a str) -> Option<Named<'a>> {
        let mut found = self.unions.iter().filter_map(|union| {
            let rates = branches(nodes, *union).filter_map(|node| rate(event_type, node));
            Some(Named {
                union: *union,
                event_type,
                rate: rates.max()?,
            })
        });
        let only = found.next().filter(|_| found.next().is_none())?;
        let is_the_event = |id: &Id| rate(event_type, &nodes[*id]).is_some();
        (!self.envelopes.iter().any(is_the_event)).then_some(only)
    }
}
