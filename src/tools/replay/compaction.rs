//! Keeps a replay from leaving an old record last in a compacted topic.

use anyhow::Context as _;

use super::{
    Options,
    filter::{Filter, Filtered},
};
use crate::{
    base::error::{Exit, Stop},
    os::terminal::quantity,
    postgres::outbox::around::Chosen,
    stop,
    tools::{
        audit::Repair,
        replay_guard::{Repeat, SetBack},
    },
};

/// Returns the refusal of a range that ends before the newest row of one of its keys.
pub async fn check_range(
    repeat: &Repeat<'_>,
    asked: &Chosen,
    options: &Options,
    filter: &mut Filter,
) -> anyhow::Result<Option<Stop>> {
    let found = find_set_back_keys(repeat, asked, filter).await;
    let found = found
        .context("cannot check the later rows of the keys (--force replays without the check)")?;
    let Some(found) = found else {
        return Ok(None);
    };
    // Without the condition, a replay up to the newest row would repeat all other keys too.
    let (selection, repair) = if options.condition.is_some() {
        let repair = "Select all later rows of these keys too, as a condition on only the key does";
        let has_end = options.to.is_some() || options.to_seq.is_some();
        let unbounded = if has_end {
            " without --to or --to-seq"
        } else {
            ""
        };
        ("selection", format!("{repair}{unbounded}"))
    } else {
        let command = advise_replay(repeat, options, found.first_repeated);
        ("range", format!("Replay up to the newest row{command}"))
    };
    Ok(Some(stop!(
        Exit::Usage,
        "nothing was published: the {selection} leaves out the newest event of {}, so {} would keep an old one instead. \
         {repair}, or add --force{}",
        quantity(found.keys as u64, "key"),
        found.topic,
        found.topic.doubt()
    )))
}

/// Returns a failure if the publisher has sent newer events of the replayed keys, as these may precede the replayed ones.
pub async fn check_afterwards(
    repeat: &Repeat<'_>,
    replayed: &Chosen,
    options: &Options,
    filter: &mut Filter,
) -> anyhow::Result<Option<Stop>> {
    let found = find_set_back_keys(repeat, replayed, filter).await;
    let Some(found) = found.context("cannot check the rows that were written during the replay")?
    else {
        return Ok(None);
    };
    Ok(Some(stop!(
        Exit::Error,
        "{} got a new event during the replay, so {} may keep an old one instead. Replay the new rows too{}. If \
         that ends the same way, stop the publisher for it{}",
        quantity(found.keys as u64, "key"),
        found.topic,
        advise_replay(repeat, options, found.first_following),
        found.topic.doubt()
    )))
}

/// Returns the keys whose last record is an old one once the chosen rows are published again.
async fn find_set_back_keys(
    repeat: &Repeat<'_>,
    chosen: &Chosen,
    filter: &mut Filter,
) -> anyhow::Result<Option<SetBack>> {
    repeat
        .set_back(chosen, |row| filter.classify_row(row) != Filtered::Passes)
        .await
}

/// Returns the words that name a replay from row `from` on, or nothing if that row has no number.
fn advise_replay(repeat: &Repeat<'_>, options: &Options, from: Option<i64>) -> String {
    let repair = Repair::of(repeat.config, repeat.mapping);
    from.map_or_else(String::new, |from| {
        let mut command = repair.replay_from(from);
        for (flag, value) in [("--key", &options.key), ("--topic", &options.topic)] {
            if let Some(value) = value {
                command = command.joined_option(flag, value);
            }
        }
        format!(" with `{command}`")
    })
}
