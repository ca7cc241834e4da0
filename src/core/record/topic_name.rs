//! Makes the name of a row's topic.
//!
//! The configuration of the row's table has a template, such as `outbox.{aggregate_type}`, which is
//! filled with the row's values. A table of names or a regular expression may then rename the result.
//! The final name must be one that Kafka accepts.

use super::{
    empty_parts::{EmptyPart, EmptyParts},
    row::{OutboxRow, Unmappable},
    shape::TemplatePart,
    topic_template::{TOPIC_NAMES, is_valid_topic},
};

/// Renders topic names into buffers that it reuses for every row.
#[derive(Default)]
pub(super) struct TopicRenderer {
    name: String,
    /// Holds the filled template while a regular expression rewrites it.
    before_rewrite: String,
    /// The topics that got an empty column into their names. Each is valid, but is worth a warning.
    empty_parts: EmptyParts,
}

impl TopicRenderer {
    /// Returns the name of the row's topic.
    pub fn render(&mut self, row: &OutboxRow<'_>) -> Result<&str, Unmappable> {
        let shape = row.shape;
        if let Some(error) = &shape.error
            && shape.lacks_topic_column()
        {
            return Err(error.clone());
        }
        self.name.clear();
        let empty_column = fill_template(row, &mut self.name)?;
        let route = &shape.mapping.route;
        // The operator has chosen a listed name, and the configuration has checked it.
        if route.rename(&mut self.name, &mut self.before_rewrite) {
            return Ok(&self.name);
        }
        if !is_valid_topic(&self.name) {
            return Err(invalid_name_error(&self.name));
        }
        if let Some(column) = empty_column {
            let table = &shape.mapping.table;
            self.empty_parts.note(table, column, &self.name);
        }
        Ok(&self.name)
    }

    /// Returns the topics that are new since the last call, and got an empty column into their names.
    pub fn take_empty_parts(&mut self) -> Vec<EmptyPart> {
        self.empty_parts.take()
    }
}

/// Appends the template with the row's values to `name`. Returns the last column that was empty.
///
/// A value must not contain the literal that separates it from a later column. With the template
/// `{tenant}.{kind}`, tenant `a.b` and kind `c` would otherwise reach a topic of tenant `a`.
// Every row passes here, so the call is worth saving.
#[inline(always)]
fn fill_template<'a>(
    row: &OutboxRow<'a>,
    name: &mut String,
) -> Result<Option<&'a str>, Unmappable> {
    let parts = &row.shape.topic;
    let mut empty_column = None;
    // If the previous part was a column, this is its name and the offset of its value in `name`.
    let mut previous_column: Option<(&str, usize)> = None;
    for (index, part) in parts.iter().enumerate() {
        match part {
            TemplatePart::Literal(literal) => {
                let value_end = name.len();
                name.push_str(literal);
                if let Some((column, value_start)) = previous_column.take()
                    && has_column(&parts[index..])
                    && name[value_start..].find(literal) != Some(value_end - value_start)
                {
                    return Err(ambiguous_error(column, literal));
                }
            }
            TemplatePart::Column {
                field,
                name: column,
            } => {
                let value = row.text(*field)?.ok_or_else(|| null_error(column))?;
                let value = std::str::from_utf8(value).map_err(|_| not_utf8_error(column))?;
                // Type char(n) pads its values with spaces.
                let value = value.trim_end_matches(' ');
                if value.is_empty() {
                    empty_column = Some(column.as_str());
                }
                previous_column = Some((column, name.len()));
                name.push_str(value);
            }
        }
    }
    Ok(empty_column)
}

fn has_column(parts: &[TemplatePart]) -> bool {
    let is_column = |part| matches!(part, &TemplatePart::Column { .. });
    parts.iter().any(is_column)
}

#[cold]
fn null_error(column: &str) -> Unmappable {
    let text = format!("column {column} is NULL, but part of the topic's name");
    Unmappable::new("topic_null", text)
}

#[cold]
fn not_utf8_error(column: &str) -> Unmappable {
    let text = format!("column {column} is not UTF-8, but part of the topic's name");
    Unmappable::new("topic_invalid", text)
}

#[cold]
fn ambiguous_error(column: &str, separator: &str) -> Unmappable {
    let text = format!(
        "column {column} contains {separator:?}, which separates it from the next column in the topic's name: the event could go to a \
         topic of another {column}"
    );
    Unmappable::new("topic_ambiguous", text)
}

#[cold]
fn invalid_name_error(name: &str) -> Unmappable {
    let text = format!("{name:?} is not a valid topic name: use {TOPIC_NAMES}");
    Unmappable {
        summary: Some("the topic name built from this row is invalid".into()),
        ..Unmappable::new("topic_invalid", text)
    }
}
