//! The router's expansion of JSON: it infers a schema from each payload, and the converter writes the payload by that schema.
//! So a field without a type (null, `[]`) is left out, and the objects of an array all have the same fields.
//!
//! Why not a parser's tree: that would allocate for every record, and could not tell `1` from `1.0`.

use std::{collections::HashMap, hash::BuildHasher as _, ops::Range};

use super::{
    column::push_name,
    java,
    value::{Style, float},
};
use crate::core::record::{REWORKED, json_expansion::scalar};

/// Each level takes some stack.
const DEEPEST: usize = 256;

/// In bytes. Objects that get each other's fields can be far longer than they were.
const LONGEST: usize = 4 * REWORKED;

/// Keeps its buffers from payload to payload. Its methods take the same JSON text.
#[derive(Default)]
pub struct Expansion {
    /// The values, each before those that it contains.
    nodes: Vec<Node>,
    /// The first is that of the whole, so 0 stands for "none" in their links.
    types: Vec<Type>,
    /// A struct's type and the hash of a name → the type of that field.
    fields: HashMap<(usize, u64), usize>,
    keeps_nulls: bool,
    /// The name of the struct whose schema is being written, escaped.
    path: Vec<u8>,
}

struct Node {
    text: Range<usize>,
    of_type: usize,
    /// The first node that it does not contain.
    after: usize,
    /// A hash of the schema that it would have alone; 0: none.
    schema: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    Unknown,
    /// Only nulls so far, and they are kept.
    Null,
    Boolean,
    Int32,
    Int64,
    Double,
    String,
    Array,
    Struct,
}

#[derive(Default)]
struct Type {
    kind: Kind,
    /// Of an array: the type of its elements.
    element: usize,
    /// Of a struct: its fields that have a type, in the order in which they got it.
    first: usize,
    last: usize,
    /// Of the objects in an array: alone they would have different schemas. The router of Debezium 3.6 then makes theirs not optional.
    is_merged: bool,
    /// Of a field: its name without the quotes, and the next field.
    name: Range<usize>,
    next: usize,
    /// Of a field, while an object is written: its node there.
    node: Option<usize>,
}

impl Expansion {
    /// `None`: Connect has no type for it, as for an array of numbers and strings.
    pub fn read(&mut self, json: &str, keeps_nulls: bool) -> Option<()> {
        self.nodes.clear();
        self.types.clear();
        self.fields.clear();
        self.keeps_nulls = keeps_nulls;
        let whole = self.new_type();
        self.value(json.as_bytes(), 0, whole, 0)?;
        if self.types[whole].kind == Kind::Unknown {
            // An empty array, which nothing contains that could leave it out.
            self.types[whole].kind = Kind::Array;
        }
        Some(())
    }

    fn new_type(&mut self) -> usize {
        self.types.push(Type::default());
        self.types.len() - 1
    }

    /// Reads the value at `at`, and returns where it ends.
    fn value(&mut self, json: &[u8], at: usize, of_type: usize, depth: usize) -> Option<usize> {
        let (at, node) = (skip_blanks(json, at), self.nodes.len());
        self.nodes.push(Node {
            text: at..at,
            of_type,
            after: node,
            schema: 0,
        });
        let (kind, end) = match json.get(at)? {
            b'{' | b'[' if depth == DEEPEST => return None,
            b'{' => (Kind::Struct, self.object(json, at, of_type, depth + 1)?),
            b'[' => self.array(json, at, of_type, depth + 1)?,
            _ => {
                let end = at + scalar(&json[at..]);
                (self.kind_of(&json[at..end])?, end)
            }
        };
        (self.nodes[node].text.end, self.nodes[node].after) = (end, self.nodes.len());
        self.nodes[node].schema = self.own_schema(node, kind);
        let known = &mut self.types[of_type].kind;
        match (*known, kind) {
            (_, Kind::Unknown) => {}
            (Kind::Unknown | Kind::Null, _) => *known = kind,
            (known, kind) if known == kind || kind == Kind::Null => {}
            _ => return None,
        }
        Some(end)
    }

    /// The hash for a node whose contents have theirs. It also notes where elements differ.
    fn own_schema(&mut self, node: usize, kind: Kind) -> u64 {
        let (mut hash, mut first, mut inner) = (kind as u64, None, node + 1);
        while inner < self.nodes.len() {
            let Node {
                of_type,
                after,
                schema,
                ..
            } = self.nodes[inner];
            let is_struct = self.types[of_type].kind == Kind::Struct;
            inner = after;
            if schema == 0 || (kind == Kind::Array && schema == Kind::Null as u64) {
                continue;
            }
            if kind == Kind::Struct || first.is_none() {
                hash = self.fields.hasher().hash_one((hash, of_type, schema));
            }
            let differs = *first.get_or_insert(schema) != schema;
            self.types[of_type].is_merged |= kind == Kind::Array && is_struct && differs;
        }
        hash
    }

    fn kind_of(&self, text: &[u8]) -> Option<Kind> {
        Some(match text {
            [b'"', .., b'"'] => Kind::String,
            b"true" | b"false" => Kind::Boolean,
            b"null" if self.keeps_nulls => Kind::Null,
            b"null" => Kind::Unknown,
            _ if text.iter().any(|b| b".eE".contains(b)) => Kind::Double,
            _ => match i32::try_from(std::str::from_utf8(text).ok()?.parse::<i64>().ok()?) {
                Ok(_) => Kind::Int32,
                Err(_) => Kind::Int64,
            },
        })
    }

    fn object(&mut self, json: &[u8], open: usize, of_type: usize, depth: usize) -> Option<usize> {
        let mut at = skip_blanks(json, open + 1);
        while *json.get(at)? == b'"' {
            let name = at + 1..at + scalar(&json[at..]) - 1;
            let key = (
                of_type,
                self.fields.hasher().hash_one(json.get(name.clone())?),
            );
            let field = *self.fields.entry(key).or_insert_with(|| {
                self.types.push(Type {
                    name: name.clone(),
                    ..Type::default()
                });
                self.types.len() - 1
            });
            let was_unknown = self.types[field].kind == Kind::Unknown;
            let colon = skip_blanks(json, name.end + 1);
            at = skip_comma(json, self.value(json, colon + 1, field, depth)?);
            if was_unknown && self.types[field].kind != Kind::Unknown {
                match std::mem::replace(&mut self.types[of_type].last, field) {
                    0 => self.types[of_type].first = field,
                    last => self.types[last].next = field,
                }
            }
        }
        (json[at] == b'}').then_some(at + 1)
    }

    fn array(
        &mut self,
        json: &[u8],
        open: usize,
        of_type: usize,
        depth: usize,
    ) -> Option<(Kind, usize)> {
        let mut at = skip_blanks(json, open + 1);
        if *json.get(at)? == b']' {
            return Some((Kind::Unknown, at + 1));
        }
        if self.types[of_type].element == 0 {
            self.types[of_type].element = self.new_type();
        }
        let element = self.types[of_type].element;
        while *json.get(at)? != b']' {
            at = skip_comma(json, self.value(json, at, element, depth)?);
        }
        (self.types[element].kind != Kind::Unknown).then_some((Kind::Array, at + 1))
    }

    /// Appends what was read. `None`: it is too long.
    pub fn write(&mut self, json: &str, to: &mut Vec<u8>) -> Option<()> {
        self.write_node(json, 0, to)
    }

    fn write_node(&mut self, json: &str, node: usize, to: &mut Vec<u8>) -> Option<()> {
        let Node { of_type, after, .. } = self.nodes[node];
        let text = json.get(self.nodes[node].text.clone())?;
        let mut inner = node + 1;
        match text.as_bytes() {
            [b'"', ..] => quoted(to, &text[1..text.len() - 1])?,
            [b'[', ..] => {
                to.push(b'[');
                while inner < after {
                    to.extend((inner > node + 1).then_some(b','));
                    self.write_node(json, inner, to)?;
                    inner = self.nodes[inner].after;
                }
                to.push(b']');
            }
            [b'{', ..] => {
                while inner < after {
                    self.types[self.nodes[inner].of_type].node = Some(inner);
                    inner = self.nodes[inner].after;
                }
                to.push(b'{');
                let mut field = self.types[of_type].first;
                while field != 0 {
                    quoted(to, json.get(self.types[field].name.clone())?)?;
                    to.push(b':');
                    match self.types[field].node.take() {
                        Some(inner) => self.write_node(json, inner, to)?,
                        None => to.extend(b"null"),
                    }
                    field = self.types[field].next;
                    to.extend((field != 0).then_some(b','));
                }
                to.push(b'}');
            }
            b"-0" => to.push(b'0'),
            [b'-' | b'0'..=b'9', ..] if self.types[of_type].kind == Kind::Double => {
                float(text.parse::<f64>().ok()?, Style::Json, to);
            }
            other => to.extend(other),
        }
        (to.len() <= LONGEST).then_some(())
    }

    /// Appends the schema without its closing brace. Structs are named by their path from `column`; the outermost by `name`, if there is one.
    pub fn open_schema(
        &mut self,
        json: &str,
        column: &str,
        name: Option<&str>,
        to: &mut Vec<u8>,
    ) -> Option<()> {
        self.path.clear();
        java::escape(&mut self.path, column);
        self.open_type(json, 0, 0, to)?;
        match name {
            Some(_) => push_name(name, to),
            None => self.push_path(0, 0, to),
        }
        Some(())
    }

    /// Up to its name. Its path begins at `start`.
    fn open_type(&mut self, json: &str, of: usize, start: usize, to: &mut Vec<u8>) -> Option<()> {
        let Type {
            kind,
            element,
            is_merged,
            ..
        } = self.types[of];
        let end = self.path.len();
        to.extend(br#"{"type":""#);
        to.extend(match kind {
            Kind::Unknown | Kind::Null => &b"bytes\""[..],
            Kind::Boolean => b"boolean\"",
            Kind::Int32 => b"int32\"",
            Kind::Int64 => b"int64\"",
            Kind::Double => b"double\"",
            Kind::String => b"string\"",
            Kind::Array => br#"array","items":"#,
            Kind::Struct => br#"struct","fields":["#,
        });
        if kind == Kind::Array {
            let element = if element == 0 {
                self.new_type()
            } else {
                element
            };
            // The router forgets the path in an array of arrays.
            let is_nested = self.types[element].kind == Kind::Array;
            let start = if is_nested { end } else { start };
            self.open_type(json, element, start, to)?;
            self.push_path(element, start, to);
            to.push(b'}');
        }
        if kind == Kind::Struct {
            let mut field = self.types[of].first;
            while field != 0 {
                let name = json.get(self.types[field].name.clone())?;
                self.path.extend((end > start).then_some(b'.'));
                java::escape_again(&mut self.path, name)?;
                self.open_type(json, field, start, to)?;
                self.push_path(field, start, to);
                self.path.truncate(end);
                to.extend(br#","field":"#);
                quoted(to, name)?;
                to.push(b'}');
                field = self.types[field].next;
                to.extend((field != 0).then_some(b','));
            }
            to.push(b']');
        }
        to.extend(br#","optional":"#);
        to.extend(if is_merged { "false" } else { "true" }.as_bytes());
        (to.len() <= LONGEST).then_some(())
    }

    fn push_path(&self, of: usize, start: usize, to: &mut Vec<u8>) {
        if self.types[of].kind == Kind::Struct && start < self.path.len() {
            to.extend(br#","name":""#);
            to.extend(&self.path[start..]);
            to.push(b'"');
        }
    }
}

fn quoted(to: &mut Vec<u8>, content: &str) -> Option<()> {
    to.push(b'"');
    java::escape_again(to, content)?;
    to.push(b'"');
    Some(())
}

fn skip_blanks(json: &[u8], at: usize) -> usize {
    json.len() - json.get(at..).unwrap_or_default().trim_ascii_start().len()
}

fn skip_comma(json: &[u8], at: usize) -> usize {
    let at = skip_blanks(json, at);
    skip_blanks(json, at + usize::from(json.get(at) == Some(&b',')))
}
