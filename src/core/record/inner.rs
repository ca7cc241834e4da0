//! The values inside a row's JSON columns that a mapping names. One walk through a column finds all of them.

use std::{cell::Cell, fmt, ops::Range};

use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{
    GIANT,
    column_types::Form,
    payload::decode_bytea,
    row::{OutboxRow, Unmappable},
    shape::Field,
};

/// The paths of one version of a table, by column.
#[derive(Debug, Default)]
pub struct Paths {
    /// As the mapping has them; a value's number is its place here.
    names: Vec<String>,
    columns: Vec<(Field, Step)>,
    /// Any other JSON is an error, not a row of NULLs.
    needs_object: bool,
}

#[derive(Debug, Default)]
struct Step {
    name: String,
    /// The numbers of the values whose paths end here.
    values: Vec<usize>,
    below: Vec<Step>,
}

impl Paths {
    pub fn new(needs_object: bool) -> Paths {
        Paths {
            needs_object,
            ..Paths::default()
        }
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    pub fn add(&mut self, name: &str, column: Field, steps: &[&str]) {
        if self.number(name).is_some() {
            return;
        }
        let known = self.columns.iter().position(|(field, _)| *field == column);
        let at = known.unwrap_or_else(|| {
            self.columns.push((column, Step::default()));
            self.columns.len() - 1
        });
        let mut step = &mut self.columns[at].1;
        for name in steps {
            let known = step.below.iter().position(|step| step.name == *name);
            let at = known.unwrap_or_else(|| {
                step.below.push(Step {
                    name: (*name).to_owned(),
                    ..Step::default()
                });
                step.below.len() - 1
            });
            step = &mut step.below[at];
        }
        step.values.push(self.names.len());
        self.names.push(name.to_owned());
    }

    pub fn number(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|known| known == name)
    }

    /// The columns that paths lead into.
    pub fn columns(&self) -> impl Iterator<Item = Field> {
        self.columns.iter().map(|(field, _)| *field)
    }
}

type Value = Result<Option<(Range<usize>, Form)>, Unmappable>;

#[derive(Default)]
struct Buffers {
    values: Vec<Value>,
    texts: Vec<u8>,
}

thread_local! {
    /// Rows are looked at in many places that have no buffers to lend, so the last row leaves its own to the next.
    static SPARE: Cell<Option<Box<Buffers>>> = const { Cell::new(None) };
    static DECODED: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The values of one row.
pub struct Found(Option<Box<Buffers>>);

impl Drop for Found {
    #[cold]
    fn drop(&mut self) {
        SPARE.set(self.0.take().filter(|used| used.texts.capacity() <= GIANT));
    }
}

impl Found {
    pub fn in_row(row: &OutboxRow<'_>) -> Found {
        let paths = &row.shape.paths;
        let mut found = SPARE.take().unwrap_or_default();
        found.texts.clear();
        found.values.clear();
        found.values.resize(paths.names.len(), Ok(None));
        for (field, step) in &paths.columns {
            if let Err(why) = found.search(row, *field, step) {
                found.set_all(step, &Err(why));
            }
        }
        Found(Some(found))
    }

    /// A string's text, or the JSON of anything else; `None`: it is missing or null.
    pub fn get(&self, number: usize) -> Result<Option<(&[u8], Form)>, Unmappable> {
        let found = self.0.as_ref().expect("taken only by drop");
        let value = found.values[number].clone()?;
        Ok(value.map(|(text, form)| (&found.texts[text], form)))
    }
}

impl Buffers {
    fn search(&mut self, row: &OutboxRow<'_>, field: Field, step: &Step) -> Result<(), Unmappable> {
        let Some(text) = row.text_to_rework(field)? else {
            return Ok(());
        };
        let mut decoded = DECODED.take();
        let is_hex = matches!(field.form(), Form::Bytea | Form::Gone)
            && decode_bytea(text, &mut decoded).is_some();
        let json = if is_hex { &decoded[..] } else { text };
        // The parser's message may quote the value; its place in the text says enough.
        let flaw = match json.trim_ascii_start().first() {
            first if row.shape.paths.needs_object && first != Some(&b'{') => {
                Some("is not a JSON object".to_owned())
            }
            None => None,
            Some(_) => self.walk(json, step).err().map(|error| {
                let (line, column) = (error.line(), error.column());
                format!("is not valid JSON (line {line}, byte {column})")
            }),
        };
        if decoded.capacity() <= GIANT {
            DECODED.set(decoded);
        }
        flaw.map_or(Ok(()), |flaw| {
            let text = format!("{} {flaw}", row.shape.describe(field));
            Err(Unmappable::new("json_invalid", text))
        })
    }

    /// Finds what is below the step, whose value this is.
    fn walk(&mut self, json: &[u8], step: &Step) -> serde_json::Result<()> {
        let mut parser = serde_json::Deserializer::from_slice(json);
        match json.trim_ascii_start().first() {
            Some(b'{' | b'[') => parser.deserialize_any(Below(self, step))?,
            _ => parser.deserialize_ignored_any(IgnoredAny).map(drop)?,
        }
        parser.end()
    }

    fn take(&mut self, json: &RawValue, step: &Step) -> serde_json::Result<()> {
        // Of two fields with one name the last one counts, as in PostgreSQL.
        self.set_all(step, &Ok(None));
        let json = json.get().as_bytes();
        if !step.values.is_empty() && json != b"null" {
            let start = self.texts.len();
            let form = match json[0] {
                b'"' => Form::Text,
                b'{' | b'[' | b't' | b'f' => Form::Json,
                _ if json.iter().any(|b| b".eE".contains(b)) => Form::Number,
                _ => Form::Integer,
            };
            match form {
                Form::Text => serde_json::Deserializer::from_slice(json)
                    .deserialize_bytes(Text(|text: &[u8]| self.texts.extend(text)))?,
                _ => self.texts.extend(json),
            }
            for number in &step.values {
                self.values[*number] = Ok(Some((start..self.texts.len(), form)));
            }
        }
        match step.below.is_empty() {
            true => Ok(()),
            false => self.walk(json, step),
        }
    }

    fn set_all(&mut self, step: &Step, value: &Value) {
        for number in &step.values {
            self.values[*number] = value.clone();
        }
        for step in &step.below {
            self.set_all(step, value);
        }
    }
}

/// Visits an object or array for the steps below one.
struct Below<'a>(&'a mut Buffers, &'a Step);

impl<'de> Visitor<'de> for Below<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let steps = &self.1.below;
        let named = |name: &[u8]| steps.iter().find(|step| step.name.as_bytes() == name);
        while let Some(step) = map.next_key_seed(Text(named))? {
            match step {
                None => map.next_value::<IgnoredAny>().map(drop)?,
                Some(step) => {
                    let taken = self.0.take(map.next_value()?, step);
                    taken.map_err(serde::de::Error::custom)?;
                }
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let mut number = 0_usize;
        while let Some(element) = elements.next_element()? {
            for step in &self.1.below {
                if step.name.parse() == Ok(number) {
                    let taken = self.0.take(element, step);
                    taken.map_err(serde::de::Error::custom)?;
                }
            }
            number += 1;
        }
        Ok(())
    }
}

/// Hands a JSON string's text to a function. As bytes, because type json may hold half of a surrogate pair.
struct Text<F>(F);

impl<'de, T, F: FnOnce(&[u8]) -> T> serde::de::DeserializeSeed<'de> for Text<F> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<T, D::Error> {
        from.deserialize_bytes(self)
    }
}

impl<T, F: FnOnce(&[u8]) -> T> Visitor<'_> for Text<F> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, text: &[u8]) -> Result<T, E> {
        Ok((self.0)(text))
    }
}
