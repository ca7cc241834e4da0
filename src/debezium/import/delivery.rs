//! `[delivery]`: Kafka Connect's exactly-once support.

use super::{
    document::Section,
    keys::{Keys, WORKER},
};

const SUPPORT: &str = "exactly.once.support";

pub fn is_exactly_once(keys: &Keys) -> bool {
    keys.word(SUPPORT) == "required"
}

pub fn translate(keys: &mut Keys) -> Section {
    let mut section = Section::new("[delivery]");
    if is_exactly_once(keys) {
        section.string("guarantee", "exactly-once", &keys.source(SUPPORT));
        let ours = "delivery.guarantee; events may repeat at the move: `walpost docs exactly-once`";
        keys.mapped(SUPPORT, ours);
        keys.mapped(
            &format!("{WORKER}exactly.once.source.support"),
            "delivery.guarantee",
        );
    }
    section
}
