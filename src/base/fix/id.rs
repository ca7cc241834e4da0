//! The list of the fixes that have steps.

use serde::{Deserialize, Serialize};

/// Names a fix with steps. The names are public, as `fix_id` in JSON. The tests do not compile
/// until each has a case in `tests/it/slot/advice/fixes.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FixId {
    Init,
    TakeOver,
    AddOrderColumn,
    IndexOrderColumn,
    AdvanceSequence,
}
