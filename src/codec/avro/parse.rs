//! Compiles the JSON text of an Avro schema.

use std::collections::{HashMap, HashSet};

use super::{
    encode::{Mode, encode},
    types::{Field, Id, Names, Node, Shape, Types},
};
use crate::codec::{
    error::{Mismatch, SchemaError},
    json::{Kind, Tape, Value},
    limits::{MAX_DEPTH, MAX_PAYLOAD_BYTES, MAX_PRECISION, MAX_SCHEMA_BYTES},
    number::integer,
    source::{Purpose, Reference, without_bom},
    time::{Unit, Zone},
    wire::write_long,
};

/// Bytes of a full name. Each type repeats its namespace, so this bounds a schema's memory.
const MAX_NAME_BYTES: usize = 500;

pub fn compile(
    purpose: Purpose,
    text: &str,
    references: &[&Reference],
) -> Result<Types, SchemaError> {
    let mut texts = vec![("the schema".to_owned(), text)];
    texts.extend(references.iter().map(|other| {
        let what = format!("the reference {}", other.name);
        (what, without_bom(&other.text))
    }));
    let invalid = |what: &str, mismatch: Mismatch| {
        SchemaError::new(format_args!("{what} is not valid Avro: {mismatch}"))
    };
    let mut tapes: Vec<_> = texts.iter().map(|_| Tape::default()).collect();
    let mut documents = Vec::new();
    for ((what, text), tape) in texts.iter().zip(&mut tapes) {
        documents.push(tape.parse(text.as_bytes()).map_err(|e| invalid(what, e))?);
    }
    let mut parser = Parser {
        is_for_decoding: purpose == Purpose::Decoding,
        ..Parser::default()
    };
    let mut roots = Vec::new();
    for ((what, _), document) in texts.iter().zip(&documents) {
        parser.defined_here.clear();
        let root = parser.any(document.root(), "");
        roots.push(root.map_err(|mismatch| invalid(what, mismatch))?);
    }
    parser.finish(roots[0])
}

#[derive(Default)]
struct Parser<'a> {
    is_for_decoding: bool,
    /// A type that is named before its definition is `None` until then.
    nodes: Vec<Option<Node>>,
    named: HashMap<String, Id>,
    defined_here: HashSet<String>,
    /// Each record, position of a field, that field's type, and its default.
    fields: Vec<(Id, usize, Id, Option<Value<'a>>)>,
}

impl<'a> Parser<'a> {
    fn add(&mut self, name: &str, shape: Shape) -> Id {
        let name = name.to_owned();
        self.nodes.push(Some(Node { name, shape }));
        self.nodes.len() - 1
    }

    fn id_of(&mut self, full_name: String) -> Id {
        *self.named.entry(full_name).or_insert_with(|| {
            self.nodes.push(None);
            self.nodes.len() - 1
        })
    }

    fn any(&mut self, schema: Value<'a>, namespace: &str) -> Result<Id, Mismatch> {
        match schema.kind() {
            Kind::String => self.by_name(schema.text(), schema, namespace),
            Kind::Array => {
                let mut branches = Vec::new();
                for (index, branch) in schema.items().enumerate() {
                    branches.push(self.any(branch, namespace).map_err(|e| e.in_item(index))?);
                }
                Ok(self.add("union", Shape::Union(branches)))
            }
            Kind::Object => match string(schema, "type")? {
                "array" => {
                    let items = self.child(schema, "items", namespace)?;
                    Ok(self.add("array", Shape::Array(items)))
                }
                "map" => {
                    let values = self.child(schema, "values", namespace)?;
                    Ok(self.add("map", Shape::Map(values)))
                }
                kind @ ("record" | "error" | "enum" | "fixed") => {
                    self.definition(kind, schema, namespace)
                }
                name => self.by_name(name, schema, namespace),
            },
            _ => Err(Mismatch::expected("a type", schema)),
        }
    }

    fn child(&mut self, schema: Value<'a>, key: &str, namespace: &str) -> Result<Id, Mismatch> {
        let child = self.any(member(schema, key)?, namespace);
        child.map_err(|mismatch| mismatch.in_field(key))
    }

    fn by_name(&mut self, name: &str, schema: Value<'a>, namespace: &str) -> Result<Id, Mismatch> {
        let shape = match (name, logical_type(schema)) {
            ("int", "date") => Shape::Date,
            ("int", "time-millis") => Shape::Time(Unit::Millis),
            ("long", "time-micros") => Shape::Time(Unit::Micros),
            ("long", "timestamp-millis") => Shape::Timestamp(Unit::Millis, Zone::Utc),
            ("long", "timestamp-micros") => Shape::Timestamp(Unit::Micros, Zone::Utc),
            ("long", "timestamp-nanos") => Shape::Timestamp(Unit::Nanos, Zone::Utc),
            ("long", "local-timestamp-millis") => Shape::Timestamp(Unit::Millis, Zone::Local),
            ("long", "local-timestamp-micros") => Shape::Timestamp(Unit::Micros, Zone::Local),
            ("long", "local-timestamp-nanos") => Shape::Timestamp(Unit::Nanos, Zone::Local),
            ("bytes", "decimal") => self.decimal(schema, None)?,
            ("bytes", "big-decimal") => Shape::BigDecimal,
            ("string", "uuid") => Shape::Uuid(None),
            ("null", _) => Shape::Null,
            ("boolean", _) => Shape::Boolean,
            ("int", _) => Shape::Int,
            ("long", _) => Shape::Long,
            ("float", _) => Shape::Float,
            ("double", _) => Shape::Double,
            ("bytes", _) => Shape::Bytes(None),
            ("string", _) => Shape::String,
            _ => return Ok(self.id_of(full_name(name, namespace)?)),
        };
        Ok(self.add(name, shape))
    }

    fn definition(&mut self, kind: &str, schema: Value<'a>, outer: &str) -> Result<Id, Mismatch> {
        let namespace = schema.get("namespace").and_then(Value::string);
        let name = full_name(string(schema, "name")?, namespace.unwrap_or(outer))?;
        if !self.defined_here.insert(name.clone()) {
            return Err(Mismatch::new(format_args!("{name} is defined twice")));
        }
        let mut id = self.id_of(name.clone());
        if self.nodes[id].is_some() {
            // Two references may each contain the type. Names lead to the first definition.
            id = self.add(&name, Shape::Null);
        }
        let shape = match kind {
            "enum" => enumeration(schema)?,
            "fixed" => {
                let size = count(schema, "size", MAX_PAYLOAD_BYTES)?;
                match logical_type(schema) {
                    "decimal" => self.decimal(schema, Some(size))?,
                    "uuid" if size == 16 => Shape::Uuid(Some(size)),
                    _ => Shape::Bytes(Some(size)),
                }
            }
            _ => self.record(id, schema, name.rsplit_once('.').unwrap_or_default().0)?,
        };
        self.nodes[id] = Some(Node { name, shape });
        Ok(id)
    }

    fn record(&mut self, record: Id, schema: Value<'a>, space: &str) -> Result<Shape, Mismatch> {
        let (mut fields, mut names, mut aliases) = (Vec::new(), Vec::new(), Vec::new());
        let mut seen = HashSet::new();
        for (position, field) in array(schema, "fields")?.items().enumerate() {
            let locate = |mismatch: Mismatch| mismatch.in_item(position).in_field("fields");
            let name = string(field, "name").map_err(locate)?;
            if !seen.insert(name) {
                return Err(locate(Mismatch::new(format_args!(
                    "{name} is defined twice"
                ))));
            }
            let id = self.child(field, "type", space).map_err(locate)?;
            self.fields
                .push((record, position, id, field.get("default")));
            names.push((name.to_owned(), position));
            let others = array(field, "aliases").into_iter().flat_map(Value::items);
            aliases.extend(others.map(|alias| (alias.text().to_owned(), position)));
            fields.push(Field {
                name: name.to_owned(),
                id,
                default: None,
            });
        }
        names.extend(aliases);
        Ok(Shape::Record(fields, Names::new(names)))
    }

    /// The specification treats an invalid decimal as bytes. An encoder would then read `"1234"` as
    /// base64, so only a decoder does that. It also takes any precision, which limits no value.
    fn decimal(&self, schema: Value<'_>, size: Option<usize>) -> Result<Shape, Mismatch> {
        if self.is_for_decoding {
            return Ok(decimal(schema, size, usize::MAX).unwrap_or(Shape::Bytes(size)));
        }
        decimal(schema, size, MAX_PRECISION)
    }

    fn finish(mut self, root: Id) -> Result<Types, SchemaError> {
        let mut named: Vec<_> = self.named.iter().collect();
        named.sort_unstable_by_key(|(_, id)| **id);
        // Like Java, look for a name also outside of all namespaces.
        let mut targets: Vec<Id> = (0..self.nodes.len()).collect();
        for (name, id) in named
            .into_iter()
            .filter(|(_, id)| self.nodes[**id].is_none())
        {
            let outside = self.named.get(name.rsplit('.').next().unwrap_or(name));
            let outside = outside.filter(|id| self.nodes[**id].is_some());
            targets[*id] = *outside.ok_or_else(|| {
                SchemaError::new(format_args!(
                    "the type {name} is defined neither in the schema nor in its references"
                ))
            })?;
        }
        let unused = || Node {
            name: String::new(),
            shape: Shape::Null,
        };
        let nodes = self.nodes.into_iter();
        let mut nodes: Vec<_> = nodes.map(|node| node.unwrap_or_else(unused)).collect();
        let is_union = |node: &Node| matches!(node.shape, Shape::Union(_));
        let unions: Vec<_> = nodes.iter().map(is_union).collect();
        for node in &mut nodes {
            let follow = |id: &mut Id| *id = targets[*id];
            match &mut node.shape {
                Shape::Union(branches) if branches.iter().any(|id| unions[*id]) => {
                    let text = "the schema is not valid Avro: a union contains a union";
                    return Err(SchemaError::new(text));
                }
                Shape::Union(branches) => branches.iter_mut().for_each(follow),
                Shape::Array(id) | Shape::Map(id) => follow(id),
                Shape::Record(fields, _) => fields.iter_mut().for_each(|f| follow(&mut f.id)),
                _ => {}
            }
        }
        for (_, _, id, _) in &mut self.fields {
            *id = targets[*id];
        }
        let mut types = Types::new(nodes, targets[root]);
        if !self.is_for_decoding {
            set_defaults(&mut types, self.fields)?;
        }
        Ok(types)
    }
}

/// Encodes each default once. A field whose default does not fit its type stays required:
/// registries accept such schemas, and payloads that have the field are fine.
fn set_defaults(
    types: &mut Types,
    fields: Vec<(Id, usize, Id, Option<Value<'_>>)>,
) -> Result<(), SchemaError> {
    let mut pending = Vec::new();
    for (record, position, id, default) in fields {
        if let Some(default) = default {
            pending.push((record, position, id, default));
        } else if let Some(bytes) = null_of(types, id) {
            types.set_default(record, position, bytes);
        }
    }
    let mode = Mode {
        drop_unknown_fields: true,
        truncate_times: false,
        event_type: "",
        explain: false,
        is_default: true,
    };
    let (mut stack, mut size) = (Vec::new(), 0);
    // The default of a record may need the defaults of that record's fields.
    for _ in 0..MAX_DEPTH {
        let before = pending.len();
        for (record, position, id, default) in std::mem::take(&mut pending) {
            let mut bytes = Vec::new();
            let result = encode(
                types,
                id,
                default,
                mode,
                &mut stack,
                &mut bytes,
                &mut Vec::new(),
            );
            size += bytes.len();
            // Only a limit explains itself here.
            if size > MAX_SCHEMA_BYTES || result.as_ref().is_err_and(Mismatch::is_explained) {
                return Err(SchemaError::new("the schema's defaults are too large"));
            }
            match result {
                Ok(()) => types.set_default(record, position, bytes),
                Err(_) => pending.push((record, position, id, default)),
            }
        }
        if pending.len() == before {
            break;
        }
    }
    Ok(())
}

/// Encodes null, if the type allows it.
fn null_of(types: &Types, id: Id) -> Option<Vec<u8>> {
    let is_null = |id: &Id| matches!(types.node(*id).shape, Shape::Null);
    let mut bytes = Vec::new();
    match &types.node(id).shape {
        Shape::Null => {}
        Shape::Union(branches) => write_long(&mut bytes, branches.iter().position(is_null)? as i64),
        _ => return None,
    }
    Some(bytes)
}

fn enumeration(schema: Value<'_>) -> Result<Shape, Mismatch> {
    let mut symbols = Vec::new();
    for symbol in array(schema, "symbols")?.items() {
        let expected = || Mismatch::expected("strings", symbol).in_field("symbols");
        symbols.push(symbol.string().ok_or_else(expected)?.to_owned());
    }
    let names = Names::new(symbols.iter().cloned().zip(0..).collect());
    Ok(Shape::Enum(symbols, names))
}

fn decimal(
    schema: Value<'_>,
    size: Option<usize>,
    max_precision: usize,
) -> Result<Shape, Mismatch> {
    let precision = count(schema, "precision", max_precision)?;
    let scale = match schema.get("scale") {
        Some(_) => count(schema, "scale", precision.min(MAX_PRECISION))?,
        None => 0,
    };
    Ok(Shape::Decimal {
        size,
        precision,
        scale,
    })
}

fn full_name(name: &str, namespace: &str) -> Result<String, Mismatch> {
    if name.len() + namespace.len() > MAX_NAME_BYTES {
        return Err(Mismatch::new(format_args!(
            "a name is longer than the limit of {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(if name.contains('.') || namespace.is_empty() {
        name.trim_start_matches('.').to_owned()
    } else {
        format!("{namespace}.{name}")
    })
}

fn logical_type(schema: Value<'_>) -> &str {
    schema.get("logicalType").map_or("", Value::text)
}

fn member<'a>(schema: Value<'a>, key: &str) -> Result<Value<'a>, Mismatch> {
    let missing = || Mismatch::new(format_args!("\"{key}\" is missing"));
    schema.get(key).ok_or_else(missing)
}

fn string<'a>(schema: Value<'a>, key: &str) -> Result<&'a str, Mismatch> {
    let value = member(schema, key)?;
    let expected = || Mismatch::expected("a string", value).in_field(key);
    value.string().ok_or_else(expected)
}

fn array<'a>(schema: Value<'a>, key: &str) -> Result<Value<'a>, Mismatch> {
    let value = member(schema, key)?;
    if value.kind() != Kind::Array {
        return Err(Mismatch::expected("an array", value).in_field(key));
    }
    Ok(value)
}

fn count(schema: Value<'_>, key: &str, max: usize) -> Result<usize, Mismatch> {
    let value = member(schema, key)?;
    let expected = || Mismatch::expected(format_args!("0 to {max}"), value).in_field(key);
    let count = value.numeral().and_then(integer);
    count.filter(|count| *count <= max).ok_or_else(expected)
}
