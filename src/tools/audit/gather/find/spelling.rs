//! Turns what was typed or pasted into the ids that it may mean, its *spellings*. No I/O.

use crate::{
    base::{
        error::{Exit, Stop},
        uuid_text,
    },
    stop,
};

const LONGEST_ID: usize = 1024;

/// Returns the id without what a copy from a log or from JSON brings along, and then its other spellings.
pub fn spellings(text: &str) -> Result<Vec<String>, Stop> {
    let is_around = |c: char| c.is_whitespace() || "\"'`“”‘’\u{feff}\u{200b}".contains(c);
    let id = text
        .trim_start_matches(is_around)
        .trim_end_matches(|c: char| is_around(c) || c == ',');
    if id.is_empty() || id.len() > LONGEST_ID || id.contains('\0') {
        return Err(stop!(
            Exit::Usage,
            "an event id has 1 to {LONGEST_ID} bytes, none of them zero: give the value of the column with role event_id"
        ));
    }
    let value = id.rsplit_once("event_id").map_or(id, |(_, value)| value);
    let value = value.trim_matches(|c: char| is_around(c) || "=:.,;(){}[]<>".contains(c));
    let uuid = uuid_in(value);
    let others = [
        id.to_lowercase(),
        id.to_uppercase(),
        text.to_owned(),
        value.to_owned(),
    ];
    let mut all = vec![id.to_owned()];
    for other in others
        .into_iter()
        .chain(uuid.clone())
        .chain(uuid.map(|uuid| uuid.to_uppercase()))
    {
        if !all.contains(&other) && (1..=LONGEST_ID).contains(&other.len()) {
            all.push(other);
        }
    }
    Ok(all)
}

/// Returns the only uuid in the text, as PostgreSQL prints it.
pub fn uuid_in(text: &str) -> Option<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let mut uuids = words.filter_map(|word| uuid_text::parse_digits(word, b"-"));
    let only = uuids.next().filter(|_| uuids.next().is_none());
    only.map(|uuid| uuid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0b6c1f0e-5d0a-4a5e-9a57-3f1c2b7d8e90";

    #[test]
    fn a_uuid_is_taken_out_of_what_was_pasted() {
        let forms = [
            "{ID}",
            "ID.",
            "ID;",
            "event_id=ID",
            "urn:uuid:ID",
            r#""event_id": "ID","#,
            "event ID failed",
        ];
        let pasted = forms.map(|form| form.replace("ID", ID));
        for text in pasted.iter().chain([&ID.replace('-', "").to_uppercase()]) {
            assert!(
                spellings(text).unwrap().iter().any(|one| one == ID),
                "{text}"
            );
        }
        for text in [
            &ID[..35],
            &ID[1..],
            &format!("{ID}0"),
            &format!("{ID} {ID}"),
        ] {
            assert_eq!(uuid_in(text), None, "{text}");
        }
    }

    #[test]
    fn an_id_as_typed_comes_first() {
        assert_eq!(spellings("17.").unwrap(), ["17.", "17"]);
    }
}
