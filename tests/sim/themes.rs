//! Histories whose few kinds of faults are chosen together, because they must meet and seldom do by chance.

use crate::{
    dice::Dice,
    exactly_once::Once::{
        Compact, DamageReceipt, Depose, DropEventMarker, DropReceiptMarker, Fence, Foreign,
        FreezeLeader, LoseCommit, OtherCluster, OtherTopics, SlowCommit, Switch,
    },
    history::{
        Setup,
        What::{
            self, Crash, Cut, Forget, Hurry, Kill, Leader, Once, Operate, PromoteLate, Sleep,
            Standby, Topic, Transient, Wait,
        },
    },
    lasting_load::LastingLoad,
};

/// Prepares a history that ends with a lasting load, and returns the faults before it.
pub fn lasting_load(setup: &mut Setup, dice: &mut Dice) -> Vec<(What, u32)> {
    setup.lasting_load = Some(LastingLoad::choose(dice));
    setup.publishers = 1;
    setup.in_flight_rows = 50;
    setup.max_held_rows = 1000;
    setup.has_few_bytes = false;
    setup.has_slow_link = false;
    setup.stops_at_poison = false;
    setup.strands_letters = false;
    setup.standby_trails_letters = false;
    vec![(Operate, 20), (Cut, 2)]
}

/// Returns the faults of a theme, for some histories with Kafka, and adapts the setup to it.
pub fn choose(setup: &mut Setup, dice: &mut Dice) -> Option<Vec<(What, u32)>> {
    Some(match dice.below(16) {
        // Streams restart and the server fails over, while the standby lacks the newest dead letters.
        0 => {
            (setup.one_harmful_in, setup.stops_at_poison) = (20, false);
            setup.standby_trails_letters = true;
            vec![(Standby, 6), (Cut, 20), (Leader, 4), (Operate, 10)]
        }
        // The same with enough time for the slot to advance.
        14 | 15 => {
            setup.one_harmful_in = dice.pick(&[20, 100]);
            setup.stops_at_poison = false;
            setup.max_held_rows = 1000;
            vec![(PromoteLate, 6), (Topic, dice.pick(&[0, 2])), (Operate, 20)]
        }
        // Partitions forget their producers in the pauses between old events, and then refuse a batch.
        13 if !setup.is_exactly_once => {
            setup.backdates_one_in = dice.pick(&[1, 2]);
            setup.tells_limits = true;
            setup.stops_at_poison = false;
            vec![
                (Forget, 60),
                (Transient, 40),
                (Hurry, 60),
                (Wait, 30),
                (Cut, 2),
                (Operate, 20),
            ]
        }
        _ if !setup.is_exactly_once => return None,
        // Streams restart far behind their receipts.
        1 => {
            (setup.in_flight_rows, setup.has_few_bytes) = (50, false);
            (setup.has_slow_streams, setup.stops_at_poison) = (true, false);
            vec![
                (Cut, 12),
                (Crash, 2),
                (Topic, 20),
                (Operate, 30),
                (Hurry, 80),
            ]
        }
        // Two publishers send at once.
        2 => {
            setup.publishers = 3;
            vec![(Once(Depose), 6), (Once(Fence), 4), (Sleep, 2)]
        }
        // Commits go wrong.
        3 => vec![
            (Once(LoseCommit), 8),
            (Once(SlowCommit), 16),
            (Once(DamageReceipt), 3),
            (Kill, 4),
            (Operate, 20),
        ],
        // A promoted standby uses the positions of delivered events again.
        4 => {
            setup.aligns_commits = true;
            vec![(Standby, 30), (Hurry, 60)]
        }
        // Dead letters go alone in transactions whose commits fail.
        5 => {
            (setup.one_harmful_in, setup.stops_at_poison) = (6, false);
            vec![
                (Once(LoseCommit), 60),
                (Operate, 200),
                (Hurry, 400),
                (Wait, 60),
            ]
        }
        // The scope changes before the slot has passed the last receipts.
        6 => vec![
            (Once(Switch), 4),
            (Once(OtherCluster), 3),
            (Once(OtherTopics), 3),
            (Hurry, 30),
        ],
        // Partitions lose their leaders during commits and aborts, some behind other producers' transactions.
        7 | 8 => vec![
            (Leader, dice.pick(&[30, 120])),
            (Once(Foreign), dice.pick(&[0, 20])),
            (Once(DropReceiptMarker), 1),
            (Kill, dice.pick(&[0, 4])),
            (Cut, 4),
            (Operate, 20),
            (Hurry, 30),
        ],
        // The brokers take a full window more slowly than a transaction may last.
        9 => {
            setup.in_flight_rows = 50;
            setup.has_few_bytes = false;
            setup.has_slow_link = true;
            vec![(Kill, 1), (Cut, 2), (Operate, 10)]
        }
        // A partition loses its leader when the check of a commit has begun, behind another producer's transaction.
        10 => vec![(Once(Foreign), 30), (Once(DropEventMarker), 8), (Hurry, 30)],
        // A leader freezes in a commit. The next process may have to judge that commit, also without seeing its receipt.
        11 => vec![
            (Once(Foreign), dice.pick(&[0, 30, 30])),
            (Once(FreezeLeader), 8),
            (Once(DropReceiptMarker), dice.pick(&[0, 8])),
            (Once(OtherTopics), dice.pick(&[0, 1])),
            (Kill, dice.pick(&[0, 4])),
            (Hurry, 60),
            (Wait, 30),
        ],
        // A topic refuses events without a key until it is not compacted any more. Nothing else replaces the producer, which
        // would fetch the settings too, and no retry lets the hour pass after which they are fetched in any case.
        12 if dice.one_in(4) => {
            setup.tells_limits = true;
            setup.retries = 0;
            setup.one_harmful_in = 1_000_000;
            setup.stops_at_poison = false;
            vec![(Once(Compact), 4), (Operate, 20), (Hurry, 60)]
        }
        _ => return None,
    })
}
