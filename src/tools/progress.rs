//! How a tool reports the progress of a long step. The command decides how to show it.

pub trait ShowsProgress {
    /// Begins a step that has about `total` rows or records, and ends the step before it.
    fn begin(&mut self, total: u64, unit: &'static str, doing: &'static str) -> anyhow::Result<()>;

    fn set_done(&mut self, done: u64);

    /// Ends the step, so that other output can follow.
    fn end(&mut self);

    /// Returns whether a person watches, for whom a tool may wait longer than for a script.
    fn is_watched(&self) -> bool;
}
