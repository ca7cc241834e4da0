//! A view of a payload that ends a validation after a number of steps.
//!
//! To explain a failed `anyOf`, the validator collects all errors of all branches. With a
//! recursive schema that takes exponential time and memory, and it has no limit of its own. Here
//! each look at a value is a step. When none is left, objects and arrays appear empty, so the
//! validator ends soon, and its result is discarded.

use std::{borrow::Cow, cell::Cell};

use jsonschema::{
    JsonType,
    json::{Array, Json, Node, NodeIdentity, Object, SerdeJson, unique},
};
use serde_json::{Map, Number, Value};

thread_local! {
    static STEPS: Cell<usize> = const { Cell::new(0) };
}

/// Runs a validation; `None` if it needs more than `steps`.
pub fn within<T>(steps: usize, validate: impl FnOnce() -> T) -> Option<T> {
    STEPS.set(steps);
    let result = validate();
    (STEPS.get() > 0).then_some(result)
}

/// Takes a step, and returns whether more are left.
fn step() -> bool {
    STEPS.set(STEPS.get().saturating_sub(1));
    STEPS.get() > 0
}

#[derive(Debug)]
pub struct MeteredJson;

#[derive(Clone)]
pub struct Metered<T>(pub T);

impl Json for MeteredJson {
    type Node<'a> = Metered<&'a Value>;
    type PreparedKey = String;
    type StringBuffer = ();

    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> String {
        key.to_owned()
    }

    fn with_string_node<T>((): &mut (), text: &str, f: impl FnOnce(Self::Node<'_>) -> T) -> T {
        SerdeJson::with_string_node(&mut (), text, |node| f(Metered(node)))
    }
}

impl<'a> Node<'a, MeteredJson> for Metered<&'a Value> {
    type Object = Metered<&'a Map<String, Value>>;
    type Array = Metered<&'a [Value]>;
    type Number = &'a Number;

    fn as_object(&self) -> Option<Self::Object> {
        step();
        self.0.as_object().map(Metered)
    }

    fn as_array(&self) -> Option<Self::Array> {
        step();
        self.0.as_array().map(|items| Metered(items.as_slice()))
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        step();
        self.0.as_str().map(Cow::Borrowed)
    }

    fn as_number(&self) -> Option<&'a Number> {
        step();
        self.0.as_number()
    }

    fn as_boolean(&self) -> Option<bool> {
        step();
        self.0.as_bool()
    }

    fn is_null(&self) -> bool {
        step();
        self.0.is_null()
    }

    fn json_type(&self) -> JsonType {
        step();
        Node::<SerdeJson>::json_type(&self.0)
    }

    fn to_value(&self) -> Cow<'a, Value> {
        step();
        Cow::Borrowed(self.0)
    }

    fn identity(&self) -> Option<NodeIdentity> {
        Node::<SerdeJson>::identity(&self.0)
    }
}

impl<'a> Object<'a, MeteredJson> for Metered<&'a Map<String, Value>> {
    type Node = Metered<&'a Value>;
    type MemberName = &'a str;
    type MembersIter = Metered<serde_json::map::Iter<'a>>;

    fn len(&self) -> usize {
        self.0.len()
    }

    fn get(&self, key: &String) -> Option<Self::Node> {
        self.0.get(key).filter(|_| step()).map(Metered)
    }

    fn members(&self) -> Self::MembersIter {
        Metered(self.0.iter())
    }
}

impl<'a> Iterator for Metered<serde_json::map::Iter<'a>> {
    type Item = (&'a str, Metered<&'a Value>);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = self.0.next().filter(|_| step())?;
        Some((key, Metered(value)))
    }
}

impl<'a> Array<'a, MeteredJson> for Metered<&'a [Value]> {
    type Node = Metered<&'a Value>;
    type ElementsIter = Metered<std::slice::Iter<'a, Value>>;

    fn len(&self) -> usize {
        self.0.len()
    }

    fn elements(&self) -> Self::ElementsIter {
        Metered(self.0.iter())
    }

    fn is_unique(&self) -> bool {
        unique::is_unique(self.0)
    }
}

impl<'a> Iterator for Metered<std::slice::Iter<'a, Value>> {
    type Item = Metered<&'a Value>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().filter(|_| step()).map(Metered)
    }
}
