use super::{consumers::PartitionLag, text::Layout, *};
use crate::{
    core::dead_letter::messages::DeadLetterCounts,
    dead_letters::operator::Counted,
    observe::{
        lag::{Direction, Lag},
        status::WaitingTopic,
    },
    postgres::slot::facts::tests::{facts, names},
};

const VERBOSE: Layout = Layout {
    is_verbose: true,
    columns: None,
};

fn brief(report: &Report) -> String {
    text::publisher(report, Layout::default())
}

fn headline(report: &Report) -> String {
    brief(report).split("\n\n").next().unwrap().to_owned()
}

fn table(report: &Report) -> String {
    let text = text::publisher(report, VERBOSE);
    text.split_once("\n\n").unwrap().1.to_owned()
}

#[test]
fn the_first_lines_have_the_cause_and_the_next_command() {
    let mut report = Report::new(object(&names(), Some(&facts()), None, None));
    assert!(headline(&report).starts_with("unknown    slot walpost is read"));
    report.status.ready = Some(true);
    report.status.events_per_second = Some(50.2);
    report.status.oldest_unpublished_seconds = Some(0.004);
    assert_eq!(headline(&report), "ready      50 events/s, 4 ms behind");
    report.status.dead_letters = Some(DeadLetterCounts {
        pending: 2,
        held: 1,
        ignored: 7,
        ..DeadLetterCounts::default()
    });
    let unpublished = "3 events are not published\nnext       `walpost dead-letters list`";
    assert_eq!(headline(&report), format!("ready, but {unpublished}"));
    report.status.stall = Some("it has no leader".into());
    assert_eq!(
        headline(&report),
        format!(
            "WAITING    it has no leader\nnext       `walpost check`\nalso       {unpublished}"
        )
    );
    report.status.ready = Some(false);
    report.status.reason = Some("topic a does not exist".into());
    report.status.waiting_topics = Some(vec![WaitingTopic {
        topic: "a".into(),
        reason: "the topic does not exist".into(),
        rows: 2,
        since: jiff::Timestamp::UNIX_EPOCH,
        fix: Some("kafka-topics.sh --create".into()),
    }]);
    let lead = "NOT READY  topic a does not exist\nfix        kafka-topics.sh --create";
    assert!(headline(&report).starts_with(lead));
}

#[test]
fn a_terminal_gets_short_lines_and_whole_commands() {
    let mut report = unhealthy(object(&names(), None, None, None));
    report.status.reason = Some("nothing reads the slot, so start `walpost run` now".into());
    let layout = Layout {
        columns: Some(55),
        ..Layout::default()
    };
    let lead = "NOT READY  nothing reads the slot, so start\n           `walpost run` now\n\n";
    assert!(text::publisher(&report, layout).starts_with(lead));
}

#[test]
fn a_consumer_shows_only_lagging_partitions_and_what_is_wrong() {
    let partition = |partition, lag| PartitionLag {
        partition,
        position: 7,
        end: Some(7 + lag),
        lag: Some(lag),
    };
    let mut reports = [ConsumerReport {
        consumer: "stock".into(),
        topic: "order".into(),
        queue: None,
        gap: None,
        partitions: vec![partition(0, 0)],
        dead_letters: DeadLetterCounts::default(),
        inbox_bytes: Some(1),
        ready: Some(true),
        reason: None,
        backlog: None,
        oldest_unapplied_seconds: None,
        request_window: None,
        missing_members: [].into(),
        is_one_of_several: false,
    }];
    assert_eq!(
        text::consumers(&reports, Layout::default()),
        "ready      nothing is waiting\n\nconsumer   stock of topic order: running"
    );
    reports[0].partitions.push(partition(1, 5));
    reports[0].dead_letters.dead = 1;
    reports[0].missing_members.insert("phone".into(), 63);
    let lines = [
        "ready, but consumer stock has 1 open dead letter",
        "next       `walpost dead-letters --consumer stock list`",
        "",
        "consumer         stock of topic order: running",
        "dead letters     1 dead",
        "missing member   column phone got NULL for 63 events since the process began",
        " PARTITION  POSITION  END  LAG",
        " 1          7         12   5",
    ];
    assert_eq!(
        text::consumers(&reports, Layout::default()),
        lines.join("\n")
    );
}

#[test]
fn a_publisher_that_stands_still_is_shown_with_the_cause_once() {
    let mut lost = facts();
    lost.slot = None;
    let stop = check_health(&lost, &names()).expect_err("the slot is missing");
    let mut report = Report {
        facts: Some(lost.clone()),
        has_error: true,
        ..Report::new(object(&names(), Some(&lost), None, None))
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
        facts: Some(facts()),
        ..Report::new(object(&names(), Some(&facts()), None, None))
    };
    report.status.ready = Some(true);
    report.status.lag = Some(Lag {
        trend: Some(Direction::Grows),
        seconds_left: None,
        cause: Some("the slot waits for pg2".into()),
        awaited_standby: Some("pg2".into()),
        ignored_standbys: vec!["pg3".into()],
    });
    assert!(headline(&report).starts_with("ready, but the slot waits for the standby"));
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
        facts: Some(facts.clone()),
        sizes: Some(Sizes {
            letters: 4096,
            audit_log: 100,
        }),
        ..Report::new(object(&names(), Some(&facts), Some(counted), None))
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
