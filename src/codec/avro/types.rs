//! A compiled Avro schema. Types refer to each other by index, so that they can be recursive.

use super::outer::{self, Named, Outer};
use crate::codec::{
    error::list,
    json::Kind,
    text::EXPECTED_BYTES,
    time::{Unit, Zone},
};

/// An index into [`Types`].
pub type Id = usize;

#[derive(Debug)]
pub struct Types {
    nodes: Vec<Node>,
    root: Id,
    outer: Outer,
}

#[derive(Clone, Debug)]
pub struct Node {
    /// Its tag in a union: the full name of a named type, otherwise `long`, `array` and so on.
    pub name: String,
    pub shape: Shape,
}

#[derive(Clone, Debug)]
pub enum Shape {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    String,
    /// With a size it is a `fixed`; so are the next two.
    Bytes(Option<usize>),
    Uuid(Option<usize>),
    Decimal {
        size: Option<usize>,
        precision: usize,
        scale: usize,
    },
    /// A decimal that carries its own scale.
    BigDecimal,
    Date,
    Time(Unit),
    Timestamp(Unit, Zone),
    Enum(Vec<String>, Names),
    Array(Id),
    Map(Id),
    Union(Vec<Id>),
    Record(Vec<Field>, Names),
}

#[derive(Clone, Debug)]
pub struct Field {
    pub name: String,
    pub id: Id,
    /// The bytes to write if a payload lacks the field.
    pub default: Option<Vec<u8>>,
}

/// Finds the position of a field or a symbol by its name.
#[derive(Clone, Debug)]
pub struct Names(Vec<(String, usize)>);

impl Names {
    /// Of equal names the first counts.
    pub fn new(mut names: Vec<(String, usize)>) -> Self {
        names.sort_by(|(a, _), (b, _)| (a.len(), a).cmp(&(b.len(), b)));
        names.dedup_by(|(a, _), (b, _)| a == b);
        Names(names)
    }

    #[inline]
    pub fn position(&self, name: &str) -> Option<usize> {
        // Lengths come first, since they decide most comparisons at once.
        let found = self.0.binary_search_by(|(other, _)| {
            let by_length = other.len().cmp(&name.len());
            by_length.then_with(|| other.as_str().cmp(name))
        });
        found.ok().map(|at| self.0[at].1)
    }
}

impl Node {
    pub fn is_record(&self) -> bool {
        matches!(self.shape, Shape::Record(..))
    }
}

impl Shape {
    /// Whether some JSON value of this kind fits.
    pub fn takes(&self, kind: Kind) -> bool {
        match self {
            Shape::Null => kind == Kind::Null,
            Shape::Boolean => matches!(kind, Kind::False | Kind::True),
            Shape::Int => kind == Kind::Number,
            Shape::String | Shape::Bytes(_) | Shape::Uuid(_) | Shape::Enum(..) => {
                kind == Kind::String
            }
            Shape::Array(_) => kind == Kind::Array,
            Shape::Map(_) | Shape::Record(..) => kind == Kind::Object,
            _ => matches!(kind, Kind::Number | Kind::String),
        }
    }
}

impl Types {
    pub fn new(nodes: Vec<Node>, root: Id) -> Self {
        let outer = Outer::new(&nodes, root);
        Types { nodes, root, outer }
    }

    /// Returns the union that holds the event, if there is only one that can.
    pub fn event_union(&self) -> Option<Id> {
        self.outer.only_union()
    }

    #[inline]
    pub fn named<'a>(&self, event_type: &'a str) -> Option<Named<'a>> {
        self.outer.named(&self.nodes, event_type)
    }

    pub fn has_record_for(&self, event_type: &str) -> bool {
        self.named(event_type).is_some() || outer::rate(event_type, self.node(self.root)).is_some()
    }

    pub fn root(&self) -> Id {
        self.root
    }

    pub fn node(&self, id: Id) -> &Node {
        &self.nodes[id]
    }

    pub fn set_default(&mut self, record: Id, position: usize, bytes: Vec<u8>) {
        if let Shape::Record(fields, _) = &mut self.nodes[record].shape {
            fields[position].default = Some(bytes);
        }
    }

    /// Whether the whole schema is `"bytes"`. The wire format has those without their length.
    pub fn is_bytes(&self) -> bool {
        matches!(self.node(self.root).shape, Shape::Bytes(None))
    }

    pub fn only_field(&self) -> Option<String> {
        match &self.node(self.root).shape {
            Shape::Record(fields, _) if fields.len() == 1 => Some(fields[0].name.clone()),
            _ => None,
        }
    }

    /// Says that the numbers for a date or a timestamp seem to count `unit`, and names its field.
    pub fn describe_other_unit(&self, id: Id, unit: &str) -> String {
        let expected = match self.node(id).shape {
            Shape::Timestamp(unit, _) => unit.name(),
            _ => "days",
        };
        let field = self.nodes.iter().find_map(|node| {
            let Shape::Record(fields, _) = &node.shape else {
                return None;
            };
            let field = fields.iter().find(|field| self.holds(field.id, id))?;
            Some(format!("field {} of {}", field.name, node.name))
        });
        let field = field.unwrap_or_else(|| "the payload".into());
        format!(
            "{field} seems to hold {unit} since 1970, but is read as {expected}, so consumers get a wrong time"
        )
    }

    /// Returns whether `outer` is `inner`, or contains it outside of any record.
    fn holds(&self, outer: Id, inner: Id) -> bool {
        match &self.node(outer).shape {
            Shape::Array(id) | Shape::Map(id) => self.holds(*id, inner),
            Shape::Union(ids) => ids.iter().any(|id| self.holds(*id, inner)),
            _ => outer == inner,
        }
    }

    /// Says what a type takes, for an error.
    pub fn describe(&self, id: Id) -> String {
        let Node { name, shape } = self.node(id);
        let fraction = |unit: &Unit| format!("at most {} digits after the point", unit.digits());
        match shape {
            Shape::Null => "null".into(),
            Shape::Boolean => "true or false".into(),
            Shape::Int => "a whole number of 32 bits".into(),
            Shape::Long => "a whole number of 64 bits".into(),
            Shape::Float | Shape::Double => format!("a number that a {name} can hold"),
            Shape::String => "a string".into(),
            Shape::Bytes(None) => EXPECTED_BYTES.into(),
            Shape::Bytes(Some(size)) => format!("{size} {EXPECTED_BYTES}"),
            Shape::Uuid(_) => "a uuid".into(),
            Shape::Decimal {
                precision, scale, ..
            } => format!(
                "a decimal with at most {} digits before the point and {scale} after it",
                precision - scale
            ),
            Shape::BigDecimal => "a decimal".into(),
            Shape::Date => "a date like 2026-01-31".into(),
            Shape::Time(unit) => format!("a time like 12:30:00 with {}", fraction(unit)),
            Shape::Timestamp(unit, Zone::Utc) => format!(
                "a timestamp like 2026-01-31T12:30:00Z with an offset and {}",
                fraction(unit)
            ),
            Shape::Timestamp(unit, Zone::Local) => format!(
                "a timestamp like 2026-01-31T12:30:00 with no offset and {}",
                fraction(unit)
            ),
            Shape::Enum(symbols, _) => format!("one of {}", list(symbols.iter())),
            Shape::Array(_) => "an array".into(),
            Shape::Map(_) => "an object".into(),
            Shape::Record(..) => format!("an object for {name}"),
            Shape::Union(branches) => {
                let names = branches.iter().map(|id| &self.node(*id).name);
                format!("a value of the union [{}]", list(names))
            }
        }
    }
}
