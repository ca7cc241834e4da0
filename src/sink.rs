//! The I/O half of each sink: clients, threads and files. It executes the commands of its
//! [`Sink`], which makes all decisions, and turns what the broker says into that sink's events.
//!
//! Must not import `postgres`, `observe` or `pipeline`. A record is known by its sequence number.
//!
//! # How to add a sink
//!
//! A sink has two halves, so that its decisions can be tested without a broker. RabbitMQ's sink is the shorter
//! example, and shows how to keep each key's order if the broker does not.
//!
//! 1. **Decide** in `core/sink/NAME/`: implement `Sink`. It takes records in `offer`, and later reports each one as
//!    `Durable`, `Refused` or `Returned`. It also reports when a destination opens or closes. `core/sink.rs` states the
//!    three rules of the contract, and how a broker without ordering guarantees can keep them.
//! 2. **Test the contract**: implement `Model` of `tests/sim/contract.rs` for a model of the broker in `tests/sim/NAME/`, and
//!    call `contract::check`.
//! 3. **Connect** in `sink/NAME/`: implement `SinkIo`. It executes the sink's commands, turns the broker's answers into
//!    events, and adds its findings to `walpost check`. Its `Profile` gives other commands the broker's name and limits.
//! 4. **Configure** it. Add its section to `Config` and to the list of sections in `config/layers.rs`, which also refuses
//!    two brokers at once. Then add an arm to `with_sink!` in this file.
//!
//! Besides its own files, a sink changes `Cargo.toml`, `core/sink.rs`, `sink.rs`, `config/{mod,layers,limits,origins}.rs`
//! and `tests/sim/main.rs`. Only its I/O half is behind its Cargo feature. Ledger, dead letters, backfill and replay do not
//! depend on the sink.
//!
//! Some parts are Kafka's alone, such as `shadow` and `import-debezium`. Kafka's rules for topic names, in
//! `core/record/topic_template.rs`, hold for every sink: a topic names a lane, and a sink derives its own address from it.

pub(crate) mod contact;
pub(crate) mod kafka;
pub(crate) mod profile;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
pub(crate) mod sample;

use std::{collections::BTreeMap, pin::Pin, sync::Arc};

use jiff::Timestamp;

use self::{contact::OnContact, profile::Profile, sample::Sample};
use crate::{
    base::{error::Stop, finding::Findings},
    config::Config,
    core::{
        Now,
        dead_letter::copy::DeadLetterCopy,
        receipt::{Found, Subject},
        sink::{ClosureKind, Sink},
    },
};

/// Evaluates an expression in which `$io` names the [`SinkIo`] that the configuration selects.
///
/// The expression is compiled once for each sink, so the path of a row has no `dyn`. Other code also
/// reads `config.rabbitmq`, and would take a third sink for Kafka.
macro_rules! with_sink {
    ($config:expr, $io:ident => $body:expr) => {{
        let config: &$crate::config::Config = &$config;
        match config.rabbitmq.is_some() {
            #[cfg(feature = "rabbitmq")]
            true => {
                type $io = $crate::sink::rabbitmq::RabbitMqIo;
                $body
            }
            // Without the feature, `Config::check` has refused the section.
            _ => {
                type $io = $crate::sink::kafka::KafkaIo;
                $body
            }
        }
    }};
}
pub(crate) use with_sink;

pub type Event<Io> = <<Io as SinkIo>::Sink as Sink>::Event;
pub type Command<Io> = <<Io as SinkIo>::Sink as Sink>::Command;

/// Is called with the reason of each failure, from any thread.
pub type OnFailure = Box<dyn Fn(&str) + Send + Sync>;

/// Returns the shell command that opens a closed destination, if one does.
pub type Fixes = Box<dyn Fn(&str, ClosureKind) -> Option<String> + Send>;

/// Why the rows of a destination would wait.
pub enum ClosedDestination {
    /// It does not exist, and this command creates it.
    Missing(String),
    /// The login may not write to it, and these commands allow that. A broker need not say whether it exists.
    Denied(String),
}

/// The I/O half of a sink. The pipeline calls it from one task, and no method may block that task.
pub trait SinkIo: Sized + Send + 'static {
    type Sink: Sink<Event: Send, Command: Send> + Send + 'static;

    const PROFILE: &'static Profile;

    /// Returns the brokers' addresses for the log, without credentials.
    fn address(config: &Config) -> &str;

    /// Rejects settings that would break a guarantee. Opens no connection.
    fn validate(config: &Config) -> Result<(), Stop>;

    /// Creates both halves. They connect in the background, so an outage is no error here.
    fn open(
        config: Arc<Config>,
        now: Now,
        on_copy_failure: OnFailure,
    ) -> anyhow::Result<(Self::Sink, Self)>;

    /// For exactly-once delivery, before each stream: fences earlier publishers, and reads their
    /// receipts in `topic`. The event must reach the sink before the stream begins.
    fn read_receipts(
        &mut self,
        _topic: String,
        _subject: Subject,
    ) -> impl Future<Output = anyhow::Result<(Event<Self>, Found)>> + Send {
        async { anyhow::bail!("only Kafka has transactions") }
    }

    /// Starts a command of the sink. Its result, if it has one, comes as an event.
    fn execute(&mut self, sink: &Self::Sink, command: Command<Self>);

    /// Waits for the next event. Cancel-safe.
    fn next_event(&mut self) -> impl Future<Output = Event<Self>> + Send;

    /// Returns the next event of the batch that [`Self::next_event`] began, so that many
    /// acknowledgements cost one wake-up.
    fn buffered_event(&mut self) -> Option<Event<Self>>;

    /// Sets whether acknowledgements may wait until something else wakes the task. Even then,
    /// [`Self::next_event`] returns them as soon as it is polled.
    fn set_may_defer(&mut self, _may_defer: bool) {}

    /// Returns when the last acknowledgement that was returned had arrived, if it was deferred.
    fn deferred_at(&self) -> Option<Timestamp> {
        None
    }

    /// Looks for changes that cause no wake-up, such as new credentials. Is called at each tick.
    fn tick(&mut self, sink: &Self::Sink) -> Result<Option<Event<Self>>, Stop>;

    /// Keeps unsent records from being sent until [`Self::resume`]. The sink gets no ticks
    /// between two streams, and another publisher may take over the slot meanwhile.
    fn suspend(&mut self, sink: &mut Self::Sink);

    /// Returns once no further record can be dropped because of [`Self::suspend`].
    fn resume(&mut self) -> impl Future<Output = ()> + Send;

    /// Returns a future that runs [`contact::watch`] on a connection of its own. A standby sends nothing, so nothing else
    /// would show a wrong password or a silent broker.
    fn contact(&self, report: OnContact) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    fn fixes(&self) -> Fixes;

    /// Publishes the copy of a dead letter, as a best effort.
    fn copy(&self, copy: DeadLetterCopy);

    /// Waits briefly for copies that are in flight.
    fn finish(&self) -> impl Future<Output = ()> + Send;

    /// Returns those of these destinations that do not exist, or that the login may not write to.
    fn closed_destinations(
        config: &Config,
        names: Vec<String>,
    ) -> impl Future<Output = anyhow::Result<BTreeMap<String, ClosedDestination>>> + Send;

    /// Adds the findings of `walpost check` about the brokers and the sample's destinations.
    fn check(config: &Config, sample: &Sample, findings: &mut Findings)
    -> impl Future<Output = ()>;
}
