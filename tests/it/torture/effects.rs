//! The end of a mixed run's verdict: the consumers' effects against the committed rows. No I/O.
//!
//! Each event takes effect once, unaltered, and in the commit order of its aggregate. Only an event that an operator
//! has repeated or given up may come at another place. A version guard then passes over those that it has overtaken.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::checker::Committed;

#[derive(Clone, Debug)]
pub struct Effect {
    pub id: String,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    /// Header `walpost_replay`.
    pub replay: Option<String>,
}

/// An event of the consumers' topic.
pub struct Expected {
    pub event: Committed,
    pub aggregate_type: String,
    /// No operator has given it up.
    pub is_owed: bool,
}

impl Expected {
    /// An event without a key is an aggregate of its own.
    fn aggregate(&self) -> (&str, &[u8]) {
        let key = self.event.key.as_deref();
        (
            &self.aggregate_type,
            key.unwrap_or(self.event.id.as_bytes()),
        )
    }
}

#[derive(Clone, Copy, PartialEq)]
pub enum Guard {
    Off,
    AllowsGaps,
    HoldsGaps,
    /// A table with versions gets only the newest of a batch's events of a key.
    NewestState,
}

/// Returns an event whose effect is still missing, or fails with the first wrong effect.
pub fn judge<'a>(
    expected: &'a [Expected],
    effects: &[Effect],
    guard: Guard,
) -> Result<Option<&'a str>, String> {
    let by_id: HashMap<_, _> = expected.iter().map(|one| (&one.event.id, one)).collect();
    let mut missing = HashMap::<_, BTreeMap<u64, &str>>::new();
    for one in expected.iter().filter(|one| one.is_owed) {
        missing
            .entry(one.aggregate())
            .or_default()
            .insert(one.event.seq, &one.event.id);
    }
    let (mut applied, mut last) = (HashSet::new(), HashMap::new());
    for effect in effects {
        let wrong = |what: &str| Err(format!("event {} {what}", effect.id));
        let Some(one) = by_id.get(&effect.id) else {
            return wrong("was not committed for this topic");
        };
        let Committed {
            key, value, seq, ..
        } = &one.event;
        if !applied.insert(&effect.id) {
            return wrong("was applied twice");
        }
        if (key, value) != (&effect.key, &effect.value) {
            return wrong("has another key or payload than its row");
        }
        if last.insert(one.aggregate(), seq) > Some(seq) && guard != Guard::Off {
            return wrong("was applied after a higher version");
        }
        let missing = missing.entry(one.aggregate()).or_default();
        missing.remove(seq);
        let Some((_, earlier)) = missing.range(..seq).next() else {
            continue;
        };
        let may_overtake =
            !one.is_owed || matches!(effect.replay.as_deref(), Some("replay" | "resend"));
        match guard {
            Guard::Off if may_overtake => {}
            Guard::NewestState => *missing = missing.split_off(seq),
            Guard::AllowsGaps if may_overtake => *missing = missing.split_off(seq),
            _ => {
                return wrong(&format!(
                    "was applied before event {earlier} of its aggregate"
                ));
            }
        }
    }
    Ok(missing.into_values().flat_map(BTreeMap::into_values).next())
}

#[test]
fn only_an_operators_repeat_excuses_an_effect_that_is_early_or_missing() {
    use Guard::{AllowsGaps, HoldsGaps, NewestState, Off};
    let key = Some(b"k".to_vec());
    let expected =
        [("a", 1, "order"), ("b", 2, "order"), ("x", 3, "customer")].map(|(id, seq, kind)| {
            Expected {
                event: Committed {
                    id: id.into(),
                    key: key.clone(),
                    seq,
                    value: None,
                },
                aggregate_type: kind.into(),
                is_owed: true,
            }
        });
    // A capital is an event that an operator has resent.
    let effect = |id: char| Effect {
        id: id.to_lowercase().collect(),
        key: key.clone(),
        value: None,
        replay: id.is_uppercase().then(|| "resend".into()),
    };
    for (ids, guard, verdict) in [
        ("xab", HoldsGaps, Ok(None)),
        ("ab", AllowsGaps, Ok(Some("x"))),
        ("Bax", Off, Ok(None)),
        ("Bx", Off, Ok(Some("a"))),
        ("Bx", AllowsGaps, Ok(None)),
        ("bx", AllowsGaps, Err(())),
        ("Ba", AllowsGaps, Err(())),
        ("B", HoldsGaps, Err(())),
        ("bx", NewestState, Ok(None)),
        ("ax", NewestState, Ok(Some("b"))),
        ("ba", NewestState, Err(())),
        ("ba", Off, Err(())),
        ("aA", Off, Err(())),
        ("z", Off, Err(())),
    ] {
        let effects: Vec<_> = ids.chars().map(effect).collect();
        assert_eq!(
            judge(&expected, &effects, guard).map_err(drop),
            verdict,
            "{ids}"
        );
    }
}
