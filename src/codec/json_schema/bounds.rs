//! Refuses a JSON Schema whose `$ref`s would overflow the validator's stack or take exponential
//! time on a single value. The depth of the text says nothing about that.

use std::collections::{HashMap, HashSet};

use jsonschema::{Draft, ReferencingError, Registry, Retrieve, uri};
use serde_json::Value;

use crate::codec::error::SchemaError;

/// Subschemas that apply to one value, by `$ref`, `allOf` and the like: inside each other, and
/// in all.
const MAX_CHAIN: usize = 24;
const MAX_APPLIED: usize = 10_000;

/// Places that a `$ref` leads to. The time to compile grows with their square.
const MAX_TARGETS: usize = 2000;

/// A subschema, by its address.
type Place = *const Value;

/// For each subschema, those that apply to the same value.
#[derive(Default)]
pub struct Graph {
    applied: HashMap<Place, Vec<Place>>,
    targets: HashSet<Place>,
}

impl Graph {
    pub fn of(
        schema: &Value,
        base: &str,
        draft: Draft,
        references: impl Retrieve + 'static,
    ) -> Result<Graph, ReferencingError> {
        let root = draft.create_resource_ref(schema);
        let registry = Registry::new().retriever(references).draft(draft);
        let registry = registry.add(base, root)?.prepare()?;
        let resolver = registry.resolver(uri::from_str(base)?);
        let mut pending = vec![(schema, resolver.in_subresource(root)?, draft)];
        let mut graph = Graph::default();
        while let Some((schema, resolver, draft)) = pending.pop() {
            if graph.applied.contains_key(&std::ptr::from_ref(schema)) {
                continue;
            }
            let mut applied: Vec<_> = in_place(schema).map(std::ptr::from_ref).collect();
            for keyword in ["$ref", "$dynamicRef", "$recursiveRef"] {
                // The compiler reports a `$ref` that leads nowhere, if it is used.
                let reference = schema.get(keyword).and_then(Value::as_str);
                if let Some(Ok(target)) = reference.map(|reference| resolver.lookup(reference)) {
                    let target = target.into_inner();
                    applied.push(target.0);
                    graph.targets.insert(target.0);
                    pending.push(target);
                }
            }
            graph.applied.insert(schema, applied);
            for child in draft.subresources_of(schema) {
                let inner = resolver.in_subresource(draft.create_resource_ref(child))?;
                pending.push((child, inner, draft));
            }
        }
        Ok(graph)
    }

    pub fn check(&self) -> Result<(), SchemaError> {
        if self.targets.len() > MAX_TARGETS {
            return Err(SchemaError::new(format_args!(
                "$ref leads to more than the limit of {MAX_TARGETS} places"
            )));
        }
        let mut known = HashMap::new();
        let mut places = self.applied.keys();
        if places.all(|place| self.measure(*place, 1, &mut known).is_some()) {
            return Ok(());
        }
        Err(SchemaError::new(format_args!(
            "a $ref leads back to itself, or one value must fit more than the limit of \
             {MAX_APPLIED} subschemas, or of {MAX_CHAIN} inside each other"
        )))
    }

    /// Returns the longest chain from `place` and the number of subschemas, if within the limits.
    fn measure(
        &self,
        place: Place,
        depth: usize,
        known: &mut HashMap<Place, (usize, usize)>,
    ) -> Option<(usize, usize)> {
        if let Some(measures) = known.get(&place) {
            return Some(*measures);
        }
        (depth <= MAX_CHAIN).then_some(())?;
        let (mut chain, mut count) = (1, 1);
        for next in self.applied.get(&place).into_iter().flatten() {
            let (its_chain, its_count) = self.measure(*next, depth + 1, known)?;
            (chain, count) = (chain.max(its_chain + 1), count + its_count);
            (chain <= MAX_CHAIN && count <= MAX_APPLIED).then_some(())?;
        }
        known.insert(place, (chain, count));
        Some((chain, count))
    }
}

/// Iterates over the subschemas that apply to the same value as `schema`, except by reference.
fn in_place(schema: &Value) -> impl Iterator<Item = &Value> {
    let get = |keyword| schema.get(keyword);
    let single = ["not", "if", "then", "else"].into_iter().filter_map(get);
    let lists = ["allOf", "anyOf", "oneOf"].into_iter().filter_map(get);
    let maps = ["dependencies", "dependentSchemas"]
        .into_iter()
        .filter_map(get);
    single
        .chain(lists.filter_map(Value::as_array).flatten())
        .chain(
            maps.filter_map(Value::as_object)
                .flat_map(|map| map.values()),
        )
}
