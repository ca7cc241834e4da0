//! What `auto_recover` says about a pause. A note is one sentence, which `status` reads from the publisher's JSON.

const SUBJECT: &str = "`auto_recover` ";

/// The first words of the notes after which the pause needs an operator.
pub const LEAVES_IT: &str = "leaves this to an operator";
pub const HAS_FAILED: &str = "has failed";

/// Returns the note that says `predicate` of `auto_recover`.
pub fn of(predicate: &str) -> String {
    format!("{SUBJECT}{predicate}")
}

/// Returns whether `auto_recover` is about to end the pause, so that the advice to recover by hand would mislead.
pub fn is_at_work(note: &str) -> bool {
    let predicate = note.trim_start_matches(SUBJECT);
    !predicate.starts_with(LEAVES_IT) && !predicate.starts_with(HAS_FAILED)
}

/// Returns the reason of a pause. `message` has both its cause and its repair.
pub fn reason(note: Option<&str>, cause: &str, message: &str) -> String {
    match note {
        Some(note) if is_at_work(note) => {
            format!("{note}. The publisher has paused because {cause}")
        }
        Some(note) => format!("{message}. {note}"),
        None => message.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_repair_is_named_only_if_it_is_left_to_an_operator() {
        let reason = |predicate| reason(Some(&of(predicate)), "it is lost", "it is lost. Recover");
        assert_eq!(
            reason("is recovering the slot"),
            "`auto_recover` is recovering the slot. The publisher has paused because it is lost"
        );
        for predicate in [LEAVES_IT, HAS_FAILED] {
            assert!(reason(predicate).starts_with("it is lost. Recover. `auto_recover` "));
        }
    }
}
