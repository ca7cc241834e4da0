//! Dead letters that cannot follow the mapping. Each attempt fails, also that of a held row in the
//! middle of a batch, until an operator returns to the earlier mapping and replays it.

use std::sync::{Arc, LazyLock};

use walpost::{
    config::{self, Outbox},
    core::record::mapping::Mapping,
};

use super::*;

/// The mapping of the rows, and one whose payload they lack.
static MAPPINGS: LazyLock<[Arc<Mapping>; 2]> = LazyLock::new(|| {
    ["payload", "never_stored"].map(|payload| {
        let text = format!(
            "table = '{OUTBOX}'\ntopic = '{{aggregate_type}}'\ncolumns.payload = '{payload}'"
        );
        let outbox: Outbox = toml::from_str(&text).expect("a table");
        Arc::new(config::mapping(&outbox, 0).expect("a good mapping"))
    })
});

impl Letters {
    pub fn strand_one(&mut self, dice: &mut Dice) {
        let open = self
            .rows
            .iter()
            .filter(|(_, letter)| letter.status.is_open());
        let open: Vec<i64> = open.map(|(id, _)| *id).collect();
        if !open.is_empty() {
            assert!(!self.follow(dice.pick(&open), &MAPPINGS[1]));
        }
    }

    pub(super) fn restore_mapping(&mut self, id: i64) {
        if self.rows[&id].source.obstacle().is_some() {
            assert!(self.follow(id, &MAPPINGS[0]));
        }
    }

    /// Maps a dead letter again, and returns whether it follows. Its content must stay either way.
    fn follow(&mut self, id: i64, mapping: &Arc<Mapping>) -> bool {
        let mut letter = self.letter(id);
        let stored = self.rows.get_mut(&id).expect("a letter");
        let relations = Relations::new(vec![mapping.clone()]);
        let remapped = remap(&relations, &mut letter, Rc::make_mut(&mut stored.source));
        assert_eq!(letter.body, self.letter(id).body);
        remapped.follows
    }

    pub(super) fn to_send(&self, id: i64) -> DeadLetter {
        let mut letter = self.letter(id);
        if let Some(obstacle) = self.rows[&id].source.obstacle() {
            letter.body = DeadLetterBody::Stranded(obstacle.into());
        }
        letter
    }
}
