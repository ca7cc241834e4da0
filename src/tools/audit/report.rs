//! Step 3: puts verdicts into words and JSON. No I/O.

pub mod answer;
pub mod audit;
pub mod consumer;
pub mod examples;
pub mod find;
pub mod key;
mod notes;
pub mod repair;
pub mod undone;

/// Why a row is undecided although its topic was read.
const UNEXPLAINED: &str = "the records around it do not show whether Kafka has removed its record";
const TOO_YOUNG: &str = "it has no record, although it is much younger than its topic's retention. It is lost, unless \
    records were deleted by hand or the retention was shorter then";
