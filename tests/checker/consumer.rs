//! The verdict as a consumer sees it that drops duplicates by id. It has three parts: the consumer
//! gets each event ([`Fault::Lost`]), it gets those of a key in commit order ([`Fault::OutOfOrder`]),
//! and a key's last record is its newest ([`Fault::Stale`]). Sending again repairs only the last.

use walpost::tools::audit::Fault;

use super::{Verdict, judge};

/// Returns the parts of the verdict that a command gives up by printing this beforehand.
pub fn announced(said: &str) -> Vec<Fault> {
    let phrases = [
        ("the order of a key may change", Fault::OutOfOrder),
        ("stay the key's last record", Fault::Stale),
        ("can be published out of order", Fault::OutOfOrder),
        ("can be published out of order", Fault::Stale),
    ];
    let found = phrases.iter().filter(|(phrase, _)| said.contains(phrase));
    found.map(|(_, fault)| *fault).collect()
}

/// Leaves out what was announced, and what such a consumer cannot see: positions, and the shape of repeats.
pub fn as_consumer(mut verdict: Verdict, said: &str) -> Verdict {
    let mut excused = announced(said);
    excused.extend([Fault::NoSuffix, Fault::Misplaced]);
    verdict.replace(&excused, judge(&[], &[]));
    verdict
}
