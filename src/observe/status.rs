//! The one object that `walpost status --json` prints and `GET /api/status` answers with.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    config::Guarantee,
    core::{dead_letter::messages::DeadLetterCounts, wal::position::Lsn},
    dead_letters::operator::Counted,
    observe::{
        delayed::DelayedStatus,
        lag::{Lag, LaggingStandby},
        marking::MarkingStatus,
        snapshot::{ReceiptDoubt, Role, Snapshot, Streaming},
        wal::Wal,
    },
    postgres::slot::{
        auto_recovery::AutoRecovery,
        facts::{self, Names, SlotFacts},
    },
};

/// Lags and sizes in bytes; `null` means unknown at the moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatusObject {
    pub slot: String,
    pub publication: String,
    pub role: RoleName,
    pub holder: Option<Holder>,
    pub server: Option<Server>,
    pub received_lsn: Option<Lsn>,
    pub confirmed_lsn: Option<Lsn>,
    pub confirmed_lag_bytes: Option<u64>,
    pub retained_bytes: Option<u64>,
    pub wal_status: Option<String>,
    pub safe_wal_size: Option<i64>,
    pub wal: Wal,
    /// `null` without a publisher.
    pub lag: Option<Lag>,
    /// What the database shows, where no active publisher reports `lag`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lagging_standbys: Vec<LaggingStandby>,
    /// Why the broker does not acknowledge the oldest event, from 10 s on.
    pub stall: Option<String>,
    pub oldest_unpublished_seconds: Option<f64>,
    pub events_per_second: Option<f64>,
    /// The same as `lag.seconds_left`.
    pub drain_eta_seconds: Option<f64>,
    pub in_flight: Option<InFlight>,
    pub waiting_topics: Option<Vec<WaitingTopic>>,
    /// Why schemas cannot be looked up, each with its fix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schema_errors: Vec<String>,
    pub dead_letters: Option<DeadLetterCounts>,
    pub held_keys: Option<u64>,
    /// Rows of a table that are published before the stream; `null` without any.
    pub backfill: Option<Backfill>,
    /// One for each table whose older rows an automatic recovery has not searched.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub later_checks: Vec<LaterCheck>,
    /// One for each table of delayed events.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub delayed: Vec<DelayedStatus>,
    /// One for each table whose rows are marked as sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marking: Vec<MarkingStatus>,
    pub last_error: Option<String>,
    /// As `/ready` says; `null` where the slot is read by a process that does not answer here.
    pub ready: Option<bool>,
    /// Why it is not ready, or not known to be.
    pub reason: Option<String>,
    /// Of the publisher, as are the next two.
    pub version: Option<String>,
    pub started_at: Option<Timestamp>,
    pub last_error_at: Option<Timestamp>,
    /// How often the slot was taken over, and how often it was created.
    pub epoch: Option<i64>,
    #[serde(rename = "life")]
    pub generation: Option<i32>,
    /// That of the process that answers, whatever this configuration says.
    pub guarantee: Option<Guarantee>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub receipt_doubts: Vec<ReceiptDoubt>,
    /// The last ones of any publisher, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub auto_recoveries: Vec<AutoRecovery>,
    /// What `auto_recover` does about a pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_note: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RoleName {
    Publisher,
    Standby,
    /// Not connected yet, or no process answers.
    None,
}

/// The process that reads the slot; what the server does not let us see is `null`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Holder {
    pub pid: i32,
    pub client: Option<String>,
    pub application: Option<String>,
    pub since: Option<Timestamp>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Server {
    pub version: String,
    pub system_identifier: String,
    pub timeline: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InFlight {
    pub rows: usize,
    pub bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WaitingTopic {
    pub topic: String,
    pub reason: String,
    pub rows: usize,
    pub since: Timestamp,
    /// The command that makes the topic accept records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backfill {
    pub outbox: String,
    /// The first row's value of `order_by`; `null` before it was looked for.
    pub from: Option<String>,
    pub rows_sent: u64,
    /// About this many.
    pub rows_left: Option<u64>,
    /// When it was requested.
    pub since: Timestamp,
    /// `backfill` or `recover`.
    pub reason: String,
}

impl Backfill {
    fn of(backfill: &facts::Backfill) -> Self {
        Backfill {
            outbox: backfill.outbox.clone(),
            from: backfill.first.clone(),
            rows_sent: backfill.rows_sent,
            rows_left: backfill.rows_left,
            since: backfill.requested_at,
            reason: backfill.reason.clone(),
        }
    }
}

/// Its numbers are values of `order_by`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LaterCheck {
    pub outbox: String,
    pub floor: i64,
    pub checked_to: Option<i64>,
    pub found_rows: u64,
    /// The first of those rows.
    pub found: Vec<i64>,
    /// The same in words.
    pub summary: String,
}

impl LaterCheck {
    fn all(facts: &SlotFacts) -> Vec<Self> {
        Vec::from_iter(facts.later_checks().map(|(outbox, check)| LaterCheck {
            outbox: outbox.to_owned(),
            floor: check.highest_floor(),
            checked_to: check.checked_to,
            found_rows: check.found_rows,
            summary: check.to_string(),
            found: check.found,
        }))
    }
}

/// What only the publisher's own process knows.
#[derive(Clone, Debug)]
pub struct PublisherPart {
    pub role: RoleName,
    pub received_lsn: Option<Lsn>,
    pub wal: Wal,
    pub stall: Option<String>,
    pub oldest_unpublished_seconds: Option<f64>,
    pub events_per_second: Option<f64>,
    pub lag: Option<Lag>,
    pub in_flight: Option<InFlight>,
    pub waiting_topics: Option<Vec<WaitingTopic>>,
    pub schema_errors: Vec<String>,
    pub delayed: Vec<DelayedStatus>,
    pub marking: Vec<MarkingStatus>,
    pub last_error: Option<String>,
    /// Why it is not ready.
    pub not_ready: Option<String>,
    pub pause_note: Option<String>,
    pub version: Option<String>,
    pub started_at: Option<Timestamp>,
    pub last_error_at: Option<Timestamp>,
    pub guarantee: Option<Guarantee>,
    pub receipt_doubts: Vec<ReceiptDoubt>,
}

impl PublisherPart {
    /// In the publisher's process.
    pub fn of(state: &Snapshot, not_ready_after: Duration) -> Self {
        let stream = state.stream.as_ref();
        let topics = |stream: &Streaming| {
            let topics = stream.waiting_topics.iter().map(|t| WaitingTopic {
                topic: t.topic.clone(),
                reason: t.reason.clone(),
                rows: t.rows,
                since: t.since,
                fix: t.fix.clone(),
            });
            topics.collect()
        };
        let last_error = state.last_error.clone();
        PublisherPart {
            role: match state.role {
                Role::None => RoleName::None,
                Role::Standby => RoleName::Standby,
                Role::Publisher => RoleName::Publisher,
            },
            received_lsn: stream.map(|stream| stream.received),
            wal: Wal::of(state, not_ready_after),
            stall: stream.and_then(|stream| stream.cause.clone()),
            oldest_unpublished_seconds: state.oldest_unpublished(),
            events_per_second: stream.map(|stream| stream.events_per_second),
            lag: Some(Lag::of(state, not_ready_after)),
            in_flight: stream.map(|stream| InFlight {
                rows: stream.in_flight_rows,
                bytes: stream.in_flight_bytes,
            }),
            waiting_topics: stream.map(topics),
            schema_errors: stream.map_or(Vec::new(), |it| it.schema_errors.clone()),
            delayed: state.delayed.clone(),
            marking: state.marking.clone(),
            last_error: last_error.as_ref().map(|(text, _)| text.clone()),
            not_ready: state.not_ready(not_ready_after),
            pause_note: state.pause_note.clone().filter(|_| state.is_paused),
            version: Some(env!("CARGO_PKG_VERSION").into()),
            started_at: Some(state.started_at),
            last_error_at: last_error.map(|(_, at)| at),
            guarantee: state.guarantee,
            receipt_doubts: state.receipt_doubts.clone(),
        }
    }

    /// In another process, which asked the publisher. `None` when what answered watches another
    /// slot or another cluster. A publisher without a connection names no cluster, and its reason
    /// is what the operator needs.
    pub fn from_answer(answer: StatusObject, names: &Names, facts: &SlotFacts) -> Option<Self> {
        let same = answer.slot == names.slot
            && answer
                .server
                .as_ref()
                .is_none_or(|s| s.system_identifier == facts.server.system_identifier);
        same.then_some(PublisherPart {
            role: answer.role,
            received_lsn: answer.received_lsn,
            wal: answer.wal,
            stall: answer.stall,
            oldest_unpublished_seconds: answer.oldest_unpublished_seconds,
            events_per_second: answer.events_per_second,
            lag: answer.lag,
            in_flight: answer.in_flight,
            waiting_topics: answer.waiting_topics,
            schema_errors: answer.schema_errors,
            delayed: answer.delayed,
            marking: answer.marking,
            last_error: answer.last_error,
            not_ready: match answer.ready {
                Some(true) => None,
                _ => Some(
                    answer
                        .reason
                        .unwrap_or_else(|| "it has another version".into()),
                ),
            },
            pause_note: answer.pause_note,
            version: answer.version,
            started_at: answer.started_at,
            last_error_at: answer.last_error_at,
            guarantee: answer.guarantee,
            receipt_doubts: answer.receipt_doubts,
        })
    }

    /// Returns whether `lag` says which standby servers the slot waits for.
    pub fn reports_standbys(&self) -> bool {
        self.role == RoleName::Publisher
    }
}

/// Puts together what the server says of slot and letters and what the publisher says, each `None`
/// when it is silent.
pub fn object(
    names: &Names,
    facts: Option<&SlotFacts>,
    letters: Option<Counted>,
    publisher: Option<&PublisherPart>,
) -> StatusObject {
    let slot = facts.and_then(|f| f.slot.as_ref());
    let record = facts.and_then(|f| f.state.record());
    let (ready, reason) = match publisher {
        Some(publisher) => (
            Some(publisher.not_ready.is_none()),
            publisher.not_ready.clone(),
        ),
        None => unanswered(names, facts),
    };
    let wal = publisher.map(|p| p.wal.clone());
    let lag = publisher.and_then(|p| p.lag.as_ref());
    let unreported = facts.filter(|_| !publisher.is_some_and(PublisherPart::reports_standbys));
    StatusObject {
        slot: names.slot.clone(),
        publication: names.publication.clone(),
        role: publisher.map_or(RoleName::None, |p| p.role),
        holder: facts.and_then(|f| f.holder.as_ref()).map(|h| Holder {
            pid: h.pid,
            client: h.client.clone(),
            application: h.application.clone(),
            since: h.since,
        }),
        server: facts.map(|f| Server {
            version: f.server.version.clone(),
            system_identifier: f.server.system_identifier.clone(),
            timeline: f.server.timeline,
        }),
        received_lsn: publisher.and_then(|p| p.received_lsn),
        confirmed_lsn: slot.and_then(|s| s.confirmed_flush_lsn),
        confirmed_lag_bytes: facts.and_then(SlotFacts::confirmed_lag_bytes),
        retained_bytes: facts.and_then(SlotFacts::retained_bytes),
        wal_status: slot.and_then(|s| s.wal_status.clone()),
        safe_wal_size: slot.and_then(|s| s.safe_wal_size),
        wal: wal.or_else(|| facts.map(Wal::of_facts)).unwrap_or_default(),
        lag: lag.cloned(),
        lagging_standbys: unreported.map(LaggingStandby::all).unwrap_or_default(),
        stall: publisher.and_then(|p| p.stall.clone()),
        oldest_unpublished_seconds: publisher.and_then(|p| p.oldest_unpublished_seconds),
        events_per_second: publisher.and_then(|p| p.events_per_second),
        drain_eta_seconds: lag.and_then(|lag| lag.seconds_left).map(|left| left as f64),
        in_flight: publisher.and_then(|p| p.in_flight.clone()),
        waiting_topics: publisher.and_then(|p| p.waiting_topics.clone()),
        schema_errors: publisher.map_or(Vec::new(), |p| p.schema_errors.clone()),
        dead_letters: letters.map(|counted| counted.letters),
        held_keys: letters.map(|counted| counted.held_keys),
        backfill: facts.and_then(SlotFacts::to_publish).map(Backfill::of),
        later_checks: facts.map_or(Vec::new(), LaterCheck::all),
        delayed: publisher.map_or(Vec::new(), |p| p.delayed.clone()),
        marking: publisher.map_or(Vec::new(), |p| p.marking.clone()),
        last_error: publisher.and_then(|p| p.last_error.clone()),
        ready,
        reason,
        version: publisher.and_then(|p| p.version.clone()),
        started_at: publisher.and_then(|p| p.started_at),
        last_error_at: publisher.and_then(|p| p.last_error_at),
        epoch: record.and_then(|record| record.epoch),
        generation: record.and_then(|record| record.generation),
        guarantee: publisher.and_then(|p| p.guarantee),
        receipt_doubts: publisher.map_or(Vec::new(), |p| p.receipt_doubts.clone()),
        pause_note: publisher.and_then(|p| p.pause_note.clone()),
        auto_recoveries: facts.map_or(Vec::new(), |f| f.state.auto_recoveries().to_vec()),
    }
}

/// Where no publisher answers, the slot shows whether there is one.
fn unanswered(names: &Names, facts: Option<&SlotFacts>) -> (Option<bool>, Option<String>) {
    let slot = &names.slot;
    let found = facts.and_then(|facts| facts.slot.as_ref());
    match (found, facts.and_then(SlotFacts::to_publish)) {
        _ if facts.is_some_and(|facts| facts.server.in_recovery) => {
            let text = format!(
                "the server is a standby, so slot {slot} cannot be read there: promote it, or name the primary in postgres.url"
            );
            (Some(false), Some(text))
        }
        (Some(found), _) if found.active => {
            let text = format!(
                "slot {slot} is read, but its publisher does not answer at http.listen of this configuration"
            );
            (None, Some(text))
        }
        // A publisher does not read the slot meanwhile.
        (_, Some(backfill)) => {
            let text = format!(
                "{}; no publisher answers at http.listen of this configuration: start `walpost run` unless it runs elsewhere",
                backfill.progress()
            );
            (Some(false), Some(text))
        }
        _ => {
            let text = format!("nothing reads slot {slot}: start `walpost run`");
            (Some(false), Some(text))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        observe::snapshot::State,
        postgres::slot::facts::tests::{facts, names},
    };

    fn publisher() -> PublisherPart {
        let state = State::default();
        let mut now = state.lock();
        (now.role, now.trouble) = (Role::Publisher, None);
        now.started_at = Timestamp::UNIX_EPOCH;
        now.stream = Some(Streaming {
            received: Lsn::new(0x0100_0200),
            in_flight_rows: 2,
            ..Streaming::begin(std::time::Instant::now())
        });
        PublisherPart::of(&now, Duration::from_secs(60))
    }

    fn letters() -> Counted {
        Counted {
            letters: DeadLetterCounts {
                dead: 1,
                held: 3,
                ..DeadLetterCounts::default()
            },
            held_keys: 1,
        }
    }

    #[test]
    fn the_object_has_the_promised_form() {
        let all = serde_json::to_value(object(
            &names(),
            Some(&facts()),
            Some(letters()),
            Some(&publisher()),
        ))
        .unwrap();
        let expected = json!({
            "slot": "walpost", "publication": "walpost", "role": "publisher",
            "holder": {"pid": 7, "client": "127.0.0.1", "application": "walpost:walpost", "since": "2026-01-02T03:00:00Z"},
            "server": {"version": "15.18", "system_identifier": "7713717331013726184", "timeline": 1},
            "received_lsn": "0/1000200", "confirmed_lsn": "0/1000100", "confirmed_lag_bytes": 256, "retained_bytes": 512,
            "wal_status": "reserved", "safe_wal_size": null,
            "wal": {"rate_bytes_per_second": null, "retained_rate_bytes_per_second": null, "limit_bytes": null,
                "seconds_until_limit": null, "cause": null}, "stall": null, "oldest_unpublished_seconds": null, "events_per_second": 0.0,
            "lag": {"trend": null, "seconds_left": null, "cause": null, "awaited_standby": null, "ignored_standbys": []},
            "drain_eta_seconds": null, "in_flight": {"rows": 2, "bytes": 0}, "waiting_topics": [],
            "dead_letters": {"pending": 0, "replaying": 0, "held": 3, "dead": 1, "resolved": 0, "ignored": 0},
            "held_keys": 1, "backfill": null, "last_error": null, "ready": true, "reason": null, "version": env!("CARGO_PKG_VERSION"),
            "started_at": "1970-01-01T00:00:00Z", "last_error_at": null, "epoch": 0, "life": 1, "guarantee": null,
        });
        assert_eq!(all, expected);
    }

    #[test]
    fn without_a_publisher_only_the_server_speaks() {
        let alone =
            serde_json::to_value(object(&names(), Some(&facts()), Some(letters()), None)).unwrap();
        assert_eq!(alone["role"], "none");
        assert_eq!(alone["ready"], Value::Null, "somebody reads the slot");
        for field in [
            "received_lsn",
            "events_per_second",
            "in_flight",
            "waiting_topics",
        ] {
            assert_eq!(alone[field], Value::Null, "{field}");
        }
        assert_eq!(
            (&alone["confirmed_lag_bytes"], &alone["held_keys"]),
            (&json!(256), &json!(1))
        );
        assert_eq!(
            serde_json::to_value(object(&names(), None, None, None)).unwrap()["server"],
            Value::Null
        );
    }

    #[test]
    fn a_standby_server_is_named_with_and_without_a_publisher() {
        let mut standby = facts();
        standby.server.in_recovery = true;
        let reason = object(&names(), Some(&standby), None, None).reason;
        assert!(reason.unwrap().starts_with("the server is a standby"));
        let mut unconnected = publisher();
        unconnected.not_ready = Some("on a standby".into());
        let answer = object(&names(), None, None, Some(&unconnected));
        let taken = PublisherPart::from_answer(answer, &names(), &standby).unwrap();
        assert_eq!(taken.not_ready, unconnected.not_ready);
    }

    #[test]
    fn an_answer_of_another_slot_or_cluster_is_not_taken() {
        let answer = object(&names(), Some(&facts()), None, Some(&publisher()));
        let taken = PublisherPart::from_answer(answer.clone(), &names(), &facts()).unwrap();
        assert_eq!(taken.in_flight, Some(InFlight { rows: 2, bytes: 0 }));
        let mut other = answer.clone();
        other.slot = "other".into();
        assert!(PublisherPart::from_answer(other, &names(), &facts()).is_none());
        let mut other = answer;
        other.server.as_mut().unwrap().system_identifier = "1".into();
        assert!(PublisherPart::from_answer(other, &names(), &facts()).is_none());
    }
}
