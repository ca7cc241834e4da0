use super::{
    text::{describe_readiness, headline, table},
    *,
};
use crate::{
    core::dead_letter::messages::DeadLetterCounts,
    dead_letters::operator::Counted,
    observe::{
        lag::{Direction, Lag},
        status::WaitingTopic,
    },
    postgres::slot::facts::tests::{facts, names},
};

#[test]
fn the_first_line_says_whether_events_are_published() {
    let mut object = object(&names(), Some(&facts()), None, None);
    assert!(describe_readiness(&object).starts_with("unknown    slot walpost is read"));
    (object.ready, object.events_per_second) = (Some(true), Some(50.2));
    object.oldest_unpublished_seconds = Some(0.004);
    assert_eq!(
        describe_readiness(&object),
        "ready      50 events/s, 4 ms behind"
    );
    object.stall = Some("it has no leader".into());
    assert!(describe_readiness(&object).ends_with("4 ms behind; it has no leader"));
    (object.oldest_unpublished_seconds, object.stall) = (Some(0.0), None);
    assert_eq!(
        describe_readiness(&object),
        "ready      50 events/s, nothing is waiting"
    );
    object.dead_letters = Some(DeadLetterCounts {
        pending: 2,
        held: 1,
        ignored: 7,
        ..DeadLetterCounts::default()
    });
    assert_eq!(
        describe_readiness(&object),
        "ready      50 events/s, but 3 events are not published: `walpost dead-letters list`"
    );
    (object.ready, object.reason) = (Some(false), Some("topic a does not exist".into()));
    assert_eq!(
        describe_readiness(&object),
        "NOT READY  topic a does not exist"
    );
    object.waiting_topics = Some(vec![WaitingTopic {
        topic: "a".into(),
        reason: "the topic does not exist".into(),
        rows: 2,
        since: jiff::Timestamp::UNIX_EPOCH,
        fix: Some("kafka-topics.sh --create".into()),
    }]);
    assert!(
        describe_readiness(&object)
            .ends_with("does not exist\nfix        kafka-topics.sh --create")
    );
}

#[test]
fn a_publisher_that_stands_still_is_shown_with_the_cause_once() {
    let mut lost = facts();
    lost.slot = None;
    let stop = check_health(&lost, &names()).expect_err("the slot is missing");
    let mut report = Report {
        status: object(&names(), Some(&lost), None, None),
        facts: Some(lost),
        problems: Vec::new(),
        consumers: Vec::new(),
        sizes: None,
        is_healthy_standby: false,
    };
    report.status.started_at = Some(jiff::Timestamp::UNIX_EPOCH);
    report.status.last_error = Some(format!("{stop}. At stake: 2 rows"));
    report.record_stop(&stop, StopDetail::Cause);
    let text = format!("{}\n{}", headline(&report), table(&report));
    assert_eq!(text.matches("is missing").count(), 1, "{text}");
    assert!(text.contains("runs, but does not read the slot"), "{text}");
    assert!(!text.contains("walpost recover"), "{text}");
}

#[test]
fn the_trend_and_the_standbys_are_shown() {
    let mut report = Report {
        status: object(&names(), Some(&facts()), None, None),
        facts: Some(facts()),
        problems: Vec::new(),
        consumers: Vec::new(),
        sizes: None,
        is_healthy_standby: false,
    };
    report.status.ready = Some(true);
    report.status.lag = Some(Lag {
        trend: Some(Direction::Grows),
        seconds_left: None,
        cause: Some("waits for pg2".into()),
        awaited_standby: Some("pg2".into()),
        ignored_standbys: vec!["pg3".into()],
    });
    assert!(headline(&report).ends_with("slot pg2; the lag grows"));
    let text = table(&report);
    for words in ["behind; the lag grows", "waits for pg2", "pg3 is ignored"] {
        assert!(text.contains(words), "{words} is not in\n{text}");
    }
}

#[test]
fn the_table_names_what_is_known() {
    let counted = Counted {
        letters: DeadLetterCounts {
            dead: 1,
            held: 41,
            ..DeadLetterCounts::default()
        },
        held_keys: 1,
    };
    let report = |facts: SlotFacts| Report {
        status: object(&names(), Some(&facts), Some(counted), None),
        facts: Some(facts),
        problems: Vec::new(),
        consumers: Vec::new(),
        is_healthy_standby: false,
        sizes: Some(Sizes {
            letters: 4096,
            audit_log: 100,
        }),
    };
    let text = table(&report(facts()));
    for words in [
        "walpost:walpost at 127.0.0.1",
        "0/1000100, 256 B behind",
        "no answer",
        "41 held, 1 dead",
        "1; a dead letter holds its key",
        "4.0 KiB, audit log 100 B",
    ] {
        assert!(text.contains(words), "{words} is not in\n{text}");
    }
    let mut lost = facts();
    lost.slot = None;
    let text = table(&report(lost));
    assert!(
        text.contains("missing") && !text.contains("behind"),
        "{text}"
    );
}

#[test]
fn a_missing_topic_hides_neither_that_others_flow_nor_that_an_outage_is_over() {
    let mut report = unhealthy(object(&names(), Some(&facts()), None, None));
    report.status.reason = Some("topic a: it does not exist".into());
    report.status.events_per_second = Some(50.0);
    report.status.last_error = Some("all brokers are down".into());
    report.status.waiting_topics = Some(vec![WaitingTopic {
        topic: "a".into(),
        reason: "it does not exist".into(),
        rows: 2,
        since: jiff::Timestamp::UNIX_EPOCH,
        fix: None,
    }]);
    let is_over = |report: &Report| table(report).contains("last error (over)");
    assert!(headline(&report).contains("does not exist; other topics flow, at 50 events/s"));
    assert!(is_over(&report));
    report.status.reason = Some("kafka is down; topic a: it does not exist".into());
    assert!(!headline(&report).contains("flow") && !is_over(&report));
}

#[test]
fn a_cause_stands_alone_without_the_figure_that_it_explains() {
    let mut report = unhealthy(object(&names(), None, None, None));
    report.status.wal.cause = Some("an open transaction".into());
    let text = table(&report);
    assert!(
        text.contains("\nslot held back by") && !text.contains("because of"),
        "{text}"
    );
}

fn unhealthy(mut object: StatusObject) -> Report {
    object.ready = Some(false);
    Report::new(object)
}
