//! What a dead letter means, which actions it allows, and what they would do. The texts quote nothing
//! of the event, because clients without the token read them.

use serde::Serialize;

use super::{
    Operator, detail::DeadLetter, owner::DeadLetterOwner, reach::replay_risk, select::Selection,
};
use crate::core::{
    dead_letter::state::{Change, Status},
    record::schemas::MISMATCH,
};

pub(super) const GAP_STAYS: &str = "version does not count as applied, so its key still waits for it (version_gap). \
    A replay of a waiting event by its id accepts the gap";

pub(super) const LOSES_PLACE: &str = "whose topic or key was corrected arrives after any newer events with that topic and key, \
    because its dead letter has not held them";

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Explanation {
    pub meaning: String,
    pub actions: Vec<Offer>,
}

/// An action that a dead letter or a selection allows.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Offer {
    pub verb: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub from_table: bool,
    /// For a selection, the statuses that allow it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub statuses: Vec<&'static str>,
    pub consequence: String,
}

fn offer(verb: &'static str, consequence: String) -> Offer {
    Offer {
        verb,
        from_table: false,
        statuses: Vec::new(),
        consequence,
    }
}

pub(super) fn explain(operator: Operator<'_>, letter: &DeadLetter) -> Explanation {
    let status = letter.status;
    let is_consumer = operator.owner.consumer().is_some();
    let mut actions = Vec::new();
    if letter.is_resend() && status.allows(Change::Replay) {
        actions.push(offer(
            "replay",
            "The resend is tried again, so repair the cause first.".into(),
        ));
    } else if status.allows(Change::Replay) {
        actions.push(replay(operator, "The event", letter.code()));
    } else if is_consumer && status.allows(Change::Reopen) && !letter.is_emptied {
        actions.push(reopen("The event", letter.code()));
    }
    if status.allows(Change::IgnoreStuck) {
        let mut ignore = ignore(operator, "The event");
        if letter.is_resend() {
            ignore.consequence =
                "The resend is withdrawn. The event's own dead letter keeps its status.".into();
        } else if let Some(id) = letter.resends.open {
            ignore.consequence +=
                &format!(" Its resend, dead letter {id}, stays open and can still publish it.");
        }
        if status == Status::Replaying {
            ignore.consequence += " This is refused until it has been queued for a minute.";
        }
        actions.push(ignore);
    }
    if !is_consumer
        && letter.event_id.is_some()
        && !matches!(status, Status::Held | Status::Replaying)
    {
        actions.extend(resends(letter));
    }
    let meaning = meaning(operator.owner, letter);
    Explanation { meaning, actions }
}

/// Returns the actions for several dead letters of a list.
pub fn offers_for(operator: Operator<'_>, selection: &Selection) -> Vec<Offer> {
    let code = selection.code.as_deref().unwrap_or_default().to_lowercase();
    let (mut replay, change) = if selection.reopens(operator.owner) {
        (reopen("Each event", &code), Change::Reopen)
    } else {
        (replay(operator, "Each event", &code), Change::Replay)
    };
    let mut ignore = ignore(operator, "Each event");
    replay.statuses.extend(change.sources().map(Status::name));
    ignore
        .statuses
        .extend(Change::Ignore.sources().map(Status::name));
    if code.is_empty() && operator.owner.consumer().is_some() {
        replay.consequence += " Those that could be applied twice or out of order are left out: replay them one by one, or filter by their code.";
    }
    if operator.holds_gaps() {
        ignore.consequence += " Pending events may never have failed, and only wait for a version.";
    }
    let mut offers = vec![replay, ignore];
    if resends_ignored(operator.owner, selection) {
        let text = "Each event is published from its stored copy, or else from its table. If its key has newer events, it arrives \
            after them, or is refused for a compacted topic. Those that were resent before are left out.";
        offers.push(Offer {
            statuses: vec![Status::Ignored.name()],
            ..offer("resend", text.into())
        });
    }
    offers
}

/// Whether the list has only a publisher's ignored dead letters, whose resend undoes the decision.
fn resends_ignored(owner: &DeadLetterOwner, selection: &Selection) -> bool {
    owner.consumer().is_none() && selection.statuses.as_deref() == Some(&[Status::Ignored])
}

/// Returns the verbs that include a dead letter with this status and code if it is ticked with others of
/// its list. One click ticks them all, so the list's filters must name a replay's risk.
pub fn verbs_in_list(
    owner: &DeadLetterOwner,
    selection: &Selection,
    status: Status,
    code: &str,
) -> Vec<&'static str> {
    let reopens = selection.reopens(owner);
    let is_decided = selection.code.is_some() || replay_risk(code).is_none();
    let replay = (is_decided && (reopens || status.allows(Change::Replay))).then_some("replay");
    let ignore = status.allows(Change::Ignore).then_some("ignore");
    let resend = resends_ignored(owner, selection).then_some("resend");
    [replay, ignore, resend].into_iter().flatten().collect()
}

fn risk(code: &str) -> String {
    replay_risk(code).map_or_else(String::new, |risk| format!(" This replay {risk}."))
}

fn replay(operator: Operator<'_>, subject: &str, code: &str) -> Offer {
    let done = operator.owner.done();
    let risk = risk(code);
    let advice = if risk.is_empty() {
        ", so repair the cause first"
    } else {
        ""
    };
    let text = format!(
        "{subject} is {done} from its stored copy{advice}.{risk} Any events that it holds then follow."
    );
    offer("replay", text)
}

fn reopen(subject: &str, code: &str) -> Offer {
    let text = if code == "version_gap" {
        format!("{subject} waits for its earlier versions again.")
    } else {
        let risk = risk(code);
        format!("{subject} is tried after those that were applied meanwhile.{risk}")
    };
    offer("replay", text)
}

fn ignore(operator: Operator<'_>, subject: &str) -> Offer {
    let undo = operator.owner.undo();
    let mut text = format!("{subject} is given up, unless you {undo} it later. ");
    if operator.holds_gaps() {
        text += &format!("Its {GAP_STAYS}.");
    } else {
        text += "Any events that it holds then follow.";
    }
    offer("ignore", text)
}

fn resends(letter: &DeadLetter) -> impl Iterator<Item = Offer> {
    let then = if letter.status.is_open() {
        "This dead letter is then closed, and any held events follow from their stored copies."
    } else {
        "If its key has newer events, it arrives after them, or is refused for a compacted topic."
    };
    let mut copy = format!(
        "The stored record is published, without any correction of its row. Without a usable record, the table is read. {then}"
    );
    let mut row = format!(
        "The row is published as it is in the table now, which fails if it is gone. {then}"
    );
    if letter.status.is_open() {
        copy.insert_str(0, "For a plain retry, choose replay: a resend adds a second dead letter, which stays open if it fails. ");
        row += &format!(" An event {LOSES_PLACE}.");
    }
    let from_table = Offer {
        from_table: true,
        ..offer("resend", row)
    };
    let from_copy = (!letter.resends.is_corrected).then(|| offer("resend", copy));
    from_copy.into_iter().chain([from_table])
}

fn meaning(owner: &DeadLetterOwner, letter: &DeadLetter) -> String {
    let mut text = match letter.status {
        Status::Pending if letter.code() == "version_gap" => {
            "It waits for an earlier version of its key.".into()
        }
        Status::Pending | Status::Dead => match letter.next_retry_at {
            Some(at) => format!("It failed, and is retried at {at:.0}."),
            None => "It is not retried automatically: replay or ignore it.".into(),
        },
        Status::Held => "It follows once the earlier dead letters of its key are closed.".into(),
        Status::Replaying => "It is queued for another attempt.".into(),
        Status::Resolved if letter.code() == "version_stale" => {
            "It was stale, and was skipped.".into()
        }
        Status::Resolved => format!("It was {}.", owner.done()),
        Status::Ignored => match letter.resends.published {
            Some(id) => format!("Its event was published as dead letter {id}."),
            None if letter.is_resend() => {
                "This resend was withdrawn, or another attempt published its event.".into()
            }
            None if letter.is_emptied => {
                "An operator gave it up, and its content was removed after `keep_resolved`.".into()
            }
            None => "An operator gave it up.".into(),
        },
    };
    if letter.is_resend() && letter.status.is_open() {
        text += " It is a request to resend an event, not another event.";
    }
    if letter.resends.is_corrected {
        text += " The event was resent from its table, so no resend uses its stored copy.";
    }
    text
}

/// Says why an attempt has failed, and what to do next.
pub fn describe_failure(operator: Operator<'_>, letter: &DeadLetter) -> String {
    let owner = operator.owner;
    let id = letter.id;
    let error = letter
        .error_text
        .as_deref()
        .unwrap_or("for an unknown reason");
    // A command would get this configuration, with which the number means a consumer's dead letter.
    if owner.consumer().is_none()
        && operator.config.outbox.is_empty()
        && !operator.config.consumer.is_empty()
    {
        return format!(
            "the event was not resent: {error}. Go on with the publisher's configuration: the request is now its dead letter {id}"
        );
    }
    let [replay, resend, ignore] =
        ["replay", "resend", "ignore"].map(|verb| owner.command(verb).value(id));
    let mut text = if letter.is_resend() {
        format!(
            "the event was not resent: {error}. The request is now dead letter {id}: after a repair run `{replay}`, or \
             withdraw it with `{ignore} --reason mistake`"
        )
    } else {
        let repair = match owner.consumer() {
            Some(_) => {
                "Repair the cause first: `walpost docs consume-failures`. If the event itself is wrong, follow \"Correct an event that a \
                 consumer rejects\" on that page"
            }
            None if letter.code() == MISMATCH => {
                "Register a version of the schema that it fits, or correct the schema's file, and replay it again"
            }
            None => {
                "A replay uses the stored copy, so repair the cause first: `walpost docs dead-letters`"
            }
        };
        format!("dead letter {id} failed again: {error}. {repair}")
    };
    if letter.from_table && !letter.resends.is_corrected {
        text += ". An open dead letter of the event can still be retried with its uncorrected copy: to prevent that, ignore it before the repair";
    }
    let found_no_row = letter.code() == "letter_broken";
    let has_read_table =
        letter.is_resend() && (letter.from_table || letter.resends.is_corrected || found_no_row);
    if owner.consumer().is_none() && letter.event_id.is_some() && !has_read_table {
        text +=
            &format!(". To publish the row as it is in its table now, run `{resend} --from-table`");
    }
    text
}
