//! Whether different events of one topic can have the same id. Consumers drop the second one as a
//! duplicate.

use crate::{
    base::finding::Findings,
    core::record::{
        mapping::{Mapping, Role},
        path::Path,
        routing::Route,
        topic_template::Part,
    },
    postgres::{client::quote::table, outbox::event_ids::Uniqueness},
};

pub const ID: &str = "table.event_id";

const CONSEQUENCE: &str = "a consumer drops an event as a duplicate if it has seen its id before";

const ADD_UUID: &str = "set `event_id` in `[outbox.columns]` to a column of uuids (`ALTER TABLE … ADD event_uuid uuid; ALTER TABLE … ALTER \
                        event_uuid SET DEFAULT gen_random_uuid()`)";

pub fn warn_if_absent(mapping: &Mapping, findings: &mut Findings) {
    if mapping.column(Role::EventId).is_none() {
        let name = table(&mapping.table);
        let message = format!(
            "table {name}: its records have no event id, so a consumer cannot recognise an event that is sent again"
        );
        let fix = format!("{ADD_UUID}; if consumers find an id in the payload, name its path");
        findings.warn(ID, &name, message, &fix);
    }
}

/// `tables`: those that have event ids.
pub fn check(tables: &[(&Mapping, Uniqueness)], findings: &mut Findings) {
    for (mapping, uniqueness) in tables {
        let why = match uniqueness {
            Uniqueness::Repeated => "has the same value in several rows",
            Uniqueness::Unknown => "is not unique by itself",
            _ => continue,
        };
        let name = table(&mapping.table);
        let column = mapping.column(Role::EventId).unwrap_or_default();
        let message =
            format!("table {name}: column {column} is the event id and {why}: {CONSEQUENCE}");
        let fix = match Path::parse(column) {
            Some(_) => format!("{ADD_UUID}; if the application's ids are unique, nothing is wrong"),
            None => format!("{ADD_UUID}, or give column {column} a unique index of its own"),
        };
        findings.warn(ID, &name, message, &fix);
    }
    let collides = |(i, (mapping, ids)): &(usize, &(&Mapping, Uniqueness))| {
        let mut others = tables.iter().enumerate().filter(|(j, _)| j != i);
        others.any(|(_, (other, other_ids))| {
            may_collide(*ids, *other_ids) && may_share_topic(&mapping.route, &other.route)
        })
    };
    let colliding = tables.iter().enumerate().filter(collides);
    let names: Vec<_> = colliding.map(|(_, (one, _))| table(&one.table)).collect();
    if let Some(first) = names.first() {
        let message = format!(
            "tables {} can publish to the same topic, and their event ids are not unique across tables: {CONSEQUENCE}",
            names.join(", ")
        );
        let fix = format!(
            "{ADD_UUID}, or let the tables take their ids from one sequence, or give each table topics of its own"
        );
        findings.warn(ID, first, message, &fix);
    }
}

fn may_collide(a: Uniqueness, b: Uniqueness) -> bool {
    match (a, b) {
        (Uniqueness::Global, _) | (_, Uniqueness::Global) => false,
        (Uniqueness::InSequence(a), Uniqueness::InSequence(b)) => a != b,
        _ => true,
    }
}

/// Compares how the names begin and end: a column in between can hold anything.
fn may_share_topic(a: &Route, b: &Route) -> bool {
    if let (Some(a), Some(b)) = (a.only(), b.only()) {
        return a == b;
    }
    let ((a_start, a_end), (b_start, b_end)) = (fixed_ends(a), fixed_ends(b));
    (a_start.starts_with(&b_start) || b_start.starts_with(&a_start))
        && (a_end.ends_with(&b_end) || b_end.ends_with(&a_end))
}

fn fixed_ends(route: &Route) -> (String, String) {
    if let Some(topic) = route.only() {
        return (topic.clone(), topic);
    }
    let fixed = |part: Option<&Part>| match part {
        Some(Part::Literal(text)) if !route.renames() => text.clone(),
        _ => String::new(),
    };
    let parts = route.template.parts();
    (fixed(parts.first()), fixed(parts.last()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(tables: &[(&str, Uniqueness)]) -> Vec<String> {
        let mapping = |(n, (topic, _)): (usize, &(&str, Uniqueness))| {
            let outbox = format!("table = 'public.t{n}'\ntopic = '{topic}'");
            crate::config::mapping(&toml::from_str(&outbox).unwrap(), 0).unwrap()
        };
        let mappings: Vec<_> = tables.iter().enumerate().map(mapping).collect();
        let tables: Vec<_> = mappings.iter().zip(tables.iter().map(|t| t.1)).collect();
        let mut findings = Findings::default();
        check(&tables, &mut findings);
        let found = findings.found().iter();
        found.map(|one| one.message.clone()).collect()
    }

    #[test]
    fn tables_collide_if_their_topics_and_their_ids_can() {
        use Uniqueness::{Global, InSequence, InTable};
        for (a, b, collide) in [
            (("t", InSequence(1)), ("t", InSequence(2)), true),
            (("t", InTable), ("t", InTable), true),
            (("a.{x}", InTable), ("a.b", InSequence(1)), true),
            (("{x}", InTable), ("a.{y}.b", InTable), true),
            (("t", InSequence(1)), ("t", InSequence(1)), false),
            (("t", Global), ("t", InSequence(1)), false),
            (("t", InTable), ("tt", InTable), false),
            (("north.{x}", InTable), ("south.{x}", InTable), false),
            (("{x}.north", InTable), ("{x}.south", InTable), false),
        ] {
            let found = warnings(&[a, ("t", Global), b]);
            assert_eq!(found.len(), usize::from(collide), "{a:?} {b:?}");
            let names_both = |text: &String| text.starts_with("tables public.t0, public.t2 can");
            assert!(found.iter().all(names_both), "{found:?}");
        }
    }
}
