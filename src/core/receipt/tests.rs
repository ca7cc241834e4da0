use super::{
    offsets::{FirstOffset, HeaderList, ReceiptHeaders, to_headers},
    *,
};
use crate::{base::fuzz_tests::fuzz, core::wal::position::Position};

const TIME: PgTime = PgTime::new(7);

fn subject(start: u64) -> Subject {
    Subject {
        transactional_id: "walpost.1.shop.walpost".into(),
        publication: "walpost".into(),
        generation: 2,
        topics: vec!["orders".into()],
        other_epochs: 3,
        is_backfill: false,
        start: Lsn::new(start),
        repeats_to: None,
    }
}

fn at(commit: u64, ordinal: u32) -> Position {
    let commit = Lsn::new(commit);
    Position { commit, ordinal }
}

fn name(commit: u64, ordinal: u32, is_letter: bool) -> Run {
    let (generation, position) = (2, at(commit, ordinal));
    Run::of(
        LogPosition {
            generation,
            position,
        },
        TIME,
        is_letter,
    )
}

fn parse(headers: &HeaderList) -> Option<ReceiptHeaders> {
    ReceiptHeaders::parse(|name| Some(&headers.iter().find(|it| it.0 == name)?.1[..]))
}

fn search(subject: Subject, topic: &[Vec<u8>]) -> Found {
    let mut search = Search::new(subject, "cluster", 0..topic.len() as i64);
    while let Some(range) = search.next_range() {
        range.for_each(|offset| search.on_record(&topic[offset as usize], || parse(&Vec::new())));
    }
    search.finish()
}

/// A first start at 100. Of each transaction up to 199, rows 1 and 2 and dead letter 4 are sent.
fn topic() -> Vec<Vec<u8>> {
    let mut chain = search(subject(100), &[]).chain;
    let mut topic = vec![chain.write(Vec::new(), Lsn::ZERO)];
    for commit in 100..200 {
        let names = [4, 2, 1].map(|ordinal| name(commit, ordinal, ordinal == 4));
        topic.push(chain.write(names.into(), Lsn::new(commit)));
    }
    topic
}

#[test]
fn only_named_rows_are_skipped_wherever_the_stream_starts() {
    let topic = topic();
    for start in 100..=200 {
        let found = search(subject(start), &topic);
        assert_eq!(
            (found.doubt, found.chain.reach),
            (None, Some(Lsn::new(199)))
        );
        assert_eq!(found.letters.len() as u64, 200 - start);
        assert_eq!(found.delivered.events(), 3 * (200 - start));
        for commit in start..200 {
            let named = |time| {
                (0..6)
                    .filter(|n| found.delivered.contains(at(commit, *n), time))
                    .collect::<Vec<_>>()
            };
            assert_eq!(named(TIME), [1, 2, 4]);
            assert!(named(PgTime::new(6)).is_empty() && named(PgTime::new(8)).is_empty());
        }
    }
}

fn doubt(subject: Subject, topic: &[Vec<u8>]) -> Doubt {
    let mut found = search(subject.clone(), topic);
    assert_eq!((found.delivered.events(), found.letters.len()), (0, 0));
    let topic = [topic, &[found.chain.write(Vec::new(), Lsn::ZERO)]].concat();
    let next = search(subject, &topic);
    assert_eq!((next.doubt, next.delivered.events()), (None, 0));
    found.doubt.expect("a doubt")
}

#[test]
fn a_doubt_uses_no_receipt_and_does_not_recur() {
    let topic = topic();
    assert_eq!(doubt(subject(100), &topic[1..]), Doubt::Missing);
    assert_eq!(doubt(subject(99), &topic), Doubt::SlotWentBack);
    let repeats_to = Some(Lsn::new(150));
    assert_eq!(
        doubt(
            Subject {
                repeats_to,
                ..subject(100)
            },
            &topic
        ),
        Doubt::Backfill
    );
    let changes: [fn(&mut Subject); 5] = [
        |it| it.transactional_id.push('x'),
        |it| it.publication.push('x'),
        |it| it.topics[0].push('x'),
        |it| it.generation += 1,
        |it| it.other_epochs += 1,
    ];
    for change in changes {
        let mut other = subject(100);
        change(&mut other);
        assert_eq!(doubt(other, &topic), Doubt::OtherScope);
    }
}

#[test]
fn any_damage_of_a_needed_receipt_is_a_doubt() {
    let mut topic = topic();
    let whole = topic[90].clone();
    for index in 0..whole.len() {
        let mut flipped = whole.clone();
        flipped[index] ^= 1;
        for damaged in [flipped, whole[..index].to_vec()] {
            topic[90] = damaged;
            assert_eq!(doubt(subject(185), &topic), Doubt::Unreadable);
            assert_eq!(search(subject(191), &topic).doubt, None);
        }
    }
}

#[test]
fn the_size_of_a_receipt_and_the_number_of_runs_have_bounds() {
    let mut topic = topic();
    let mut chain = search(subject(200), &topic).chain;
    let mut receipt = |runs: usize| {
        let names = (0..runs as u32).map(|n| name(200, 2 * n, false));
        chain.write(names.collect(), Lsn::new(200))
    };
    for limit in [1000, MAX_BYTES] {
        assert!(receipt(room(limit) / RUN_BYTES).len() + BATCH_BYTES <= limit);
    }
    assert_eq!(Receipt::parse(&receipt(MAX_EVENTS + 1)), None);
    topic.extend(vec![receipt(MAX_EVENTS); 51]);
    assert_eq!(search(subject(200), &topic).doubt, Some(Doubt::TooMany));
}

#[test]
fn the_format_stays_as_it_is() {
    let hex: String = topic()[1]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let expected = [
        "c9010c43b23c6769274f971c61d0fef9000000000000006400",
        "0000000200000000000000640000000000000007000000010000000200",
        "0000000200000000000000640000000000000007000000040000000401",
        "1a993820a09dc8fe",
    ];
    assert_eq!(hex, expected.concat());
}

fn first_offsets(base: i64) -> Vec<FirstOffset> {
    let first = |(topic, partition): (&str, i32)| FirstOffset {
        topic: topic.into(),
        partition,
        offset: base + i64::from(partition),
        epoch: (partition > 0).then_some(partition),
    };
    [("a", 0), ("a", 2), ("bc", 1)].map(first).into()
}

#[test]
fn the_headers_stay_as_they_are() {
    let open = [0, 1].map(|partition| FirstOffset::new("a", partition, 256));
    let mut headers = to_headers(&first_offsets(256), &open, 20);
    let expected: [&[u8]; 3] = [
        b"\x01a\0\0\0\0\0\0\0\0\0\0\x01\0",
        b"\0\0\0\0\x02\0\0\0\0\0\0\x01\x02",
        b"\x02bc\0\0\0\x01\0\0\0\0\0\0\x01\x01",
    ];
    assert_eq!(
        headers,
        [
            ("walpost_offsets", expected.concat()),
            ("walpost_epochs", b"\x80\0\0\0\0\0\0\x02\0\0\0\x01".to_vec()),
            ("walpost_open", expected[0].to_vec()),
        ]
    );
    let parsed = parse(&headers).unwrap();
    assert_eq!(parsed.offsets, first_offsets(256));
    assert_eq!(parsed.open, open[..1]);
    headers[1].1.pop();
    assert_eq!(parse(&headers), None);
    // As version 0.4.0 writes them.
    headers.truncate(1);
    let parsed = parse(&headers).unwrap();
    assert!(parsed.offsets.iter().map(|it| it.epoch).eq([None; 3]));
}

#[test]
fn only_the_newest_receipt_is_checked_and_only_if_it_is_used() {
    let topic = topic();
    let read = |start, cut: usize| {
        let mut search = Search::new(subject(start), "cluster", 0..topic.len() as i64);
        while let Some(range) = search.next_range() {
            for offset in range {
                let mut headers = to_headers(&first_offsets(offset), &[], 0);
                let length = headers[0].1.len();
                headers[0].1.truncate(length - cut);
                search.on_record(&topic[offset as usize], || parse(&headers));
            }
        }
        search
    };
    let mut used = read(120, 0);
    assert!(used.relies_on_newest() && used.newest_offsets() == first_offsets(100));
    used.distrust(Doubt::Unmarked);
    let found = used.finish();
    assert_eq!(
        (found.doubt, found.delivered.events()),
        (Some(Doubt::Unmarked), 0)
    );
    assert!(found.chain.needs_first() && found.letters.is_empty());
    assert!(!read(200, 0).relies_on_newest());
    assert_eq!(read(120, 1).finish().doubt, Some(Doubt::Unreadable));
}

#[test]
fn fuzz_offsets() {
    let (name, seed) = to_headers(&first_offsets(7), &[], 0).remove(0);
    fuzz(&[seed], move |input| {
        if let Some(parsed) = parse(&vec![(name, input.to_vec())]) {
            assert_eq!(parse(&to_headers(&parsed.offsets, &[], 0)), Some(parsed));
        }
    });
}

/// The input gets a valid checksum, which the fuzzer could not guess.
#[test]
fn fuzz_receipts() {
    let topic = topic();
    let seeds = [0, 1].map(|n| topic[n][..topic[n].len() - CHECKSUM_BYTES].to_vec());
    fuzz(&seeds, move |input| {
        let bytes = [input, &sha256(input)[..CHECKSUM_BYTES]].concat();
        let receipt = Receipt::parse(&bytes);
        assert!(receipt.as_ref().is_none_or(|it| it.to_bytes() == bytes));
        let found = search(subject(100), &[input.to_vec(), topic[0].clone(), bytes]);
        assert!(receipt.is_some() || found.doubt.is_some());
        assert!(found.doubt.is_none() || found.delivered.events() == 0);
    });
}
