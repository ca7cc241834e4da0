//! The topic of a guessed mapping.

use super::{GUESSED, Table, plain, refute::Refuted, topic_of};
use crate::{
    base::{table_name::TableName, toml_string::toml_string},
    core::record::column_types::Form,
    postgres::admin::catalogue::Described,
};

/// Names of a column that holds the topic's name, the surest first, as `plain` writes them. They are
/// whole names, because a `reply_topic` or a `source_topic` is not where the event goes.
const TOPIC_NAMES: [&str; 8] = [
    "topic",
    "topicname",
    "kafkatopic",
    "destinationtopic",
    "targettopic",
    "eventtopic",
    "messagetopic",
    "destination",
];

/// Returns the columns that are named like the topic, the surest first.
pub fn topic_columns(columns: &[Described]) -> impl Iterator<Item = &str> {
    let texts = columns
        .iter()
        .filter(|column| column.form == Form::Text && !column.is_uuid);
    let named = TOPIC_NAMES.into_iter().flat_map(move |name| {
        let texts = texts.clone();
        texts.filter(move |column| plain(&column.name) == name)
    });
    named.map(|column| column.name.as_str())
}

/// Returns the line that takes the topic from `column`, without its end.
pub fn line_for_column(column: &str) -> String {
    format!("topic = {}", toml_string(&format!("{{{column}}}")))
}

/// Returns the lines of key `topic`. It takes the first of these that the rows do not refute: the
/// table's own topic column, the aggregate's type, and the table's name.
pub fn lines(name: &TableName, table: &Table, aggregate_type: Option<&str>) -> String {
    let is_valid = |column: &&str| !table.is_refuted(&Refuted::Topic((*column).to_owned()));
    if let Some(column) = topic_columns(&table.columns).find(is_valid) {
        let caution = if table.has_gaps(column) {
            ": some sampled rows name no topic, and such rows become dead letters"
        } else {
            ""
        };
        return format!("{}{GUESSED}{caution}\n", line_for_column(column));
    }
    let topic = match aggregate_type.filter(is_valid) {
        Some(column) => format!("outbox.event.{{{column}}}"),
        None => topic_of(name),
    };
    format!("topic = {}{GUESSED}\n", toml_string(&topic))
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{line_of, table_of},
        *,
    };

    const OUTBOX: &str = "table = 'public.events'";

    #[test]
    fn the_tables_own_column_beats_the_default_template() {
        for (columns, topic) in [
            ("topic text", "{topic}"),
            ("Destination text", "{Destination}"),
            ("destination text, kafka_topic text", "{kafka_topic}"),
            ("reply_topic text", "outbox.event.{aggregate_type}"),
            ("topic uuid", "outbox.event.{aggregate_type}"),
        ] {
            let table = table_of(&format!("aggregate_type text, body text, {columns}"), &[]);
            let expected = format!("topic = \"{topic}\"  # guessed");
            assert_eq!(line_of("topic", OUTBOX, &table), expected);
        }
    }

    #[test]
    fn a_written_topic_stays_even_if_it_has_the_defaults_text() {
        let table = table_of("aggregate_type text, topic text, body text", &[]);
        let line = "topic = \"outbox.event.{aggregate_type}\"";
        assert_eq!(line_of("topic", &format!("{OUTBOX}\n{line}"), &table), line);
        let listed = format!("{OUTBOX}\ntopic = '{{topic}}'\ntopics = {{ 'a.B' = 'b' }}");
        assert_eq!(
            line_of("topics", &listed, &table),
            r#"topics = { "a.B" = "b" }"#
        );
        let routed = format!("{OUTBOX}\ntopic_regex = '(.*)'\ntopic_replacement = 'a.$1'");
        assert_eq!(
            line_of("topic", &routed, &table),
            "topic = \"{aggregate_type}\""
        );
    }

    #[test]
    fn each_refuted_column_gives_way_to_the_next_guess() {
        let mut table = table_of("aggregate_type text, destination text, body text", &[]);
        for (refuted, topic) in [
            ("destination", "outbox.event.{aggregate_type}"),
            ("aggregate_type", "public.events"),
        ] {
            table.refuted.push(Refuted::Topic(refuted.into()));
            let expected = format!("topic = \"{topic}\"  # guessed");
            assert_eq!(line_of("topic", OUTBOX, &table), expected);
        }
    }
}
