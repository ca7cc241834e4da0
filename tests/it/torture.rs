//! Random faults for a given time and seed, then one verdict. `scripts/torture` runs it.
//!
//! What is done to whom, and in which order, is decided by the seed alone: each part has a thread
//! and dice of its own. Only how it falls in time differs from run to run.

mod aged;
mod audit;
mod backlog;
mod brokers;
mod consumers;
mod delayed;
mod effects;
mod evidence;
mod faults;
mod finale;
mod formats;
mod harm;
mod history;
mod keeper;
mod kept;
mod kinds;
mod lasting;
mod layout;
mod letters;
mod marking;
mod members;
mod mix;
mod observer;
#[cfg_attr(not(feature = "faults"), expect(dead_code))]
mod occasion;
mod once;
mod operator;
mod passed;
mod patience;
mod progress;
mod projection;
mod publication;
mod receiver;
mod renumbering;
mod report;
mod shards;
mod slot_loss;
mod table;
mod unattended;
mod verdict;
mod world;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
    time::{Duration, Instant},
};

use self::{
    brokers::Brokers,
    history::History,
    keeper::Keeper,
    kept::Kept,
    kinds::Kinds,
    members::Members,
    mix::Feature,
    observer::Observed,
    projection::{Handler, Projection},
    report::Report,
    shards::Share,
    verdict::{Judge, SlotRun, SlotVerdict},
    world::{TIGHT, WIDE, World},
};
use crate::harness::{
    Dice, Scene,
    load::{Attempts, Tally},
    sql::Sql,
};

/// So many histories of a deliberate fault.
#[cfg(feature = "faults")]
const ATTEMPTS: u64 = 3;

/// So many rows on their way have room for those that a lasting fault holds back.
const ROOMY: usize = 20_000;

/// Faults do not explain this many failed transactions of a kind without one success.
const HOPELESS: u64 = 30;

/// No process of the publisher ever has more resident, in bytes.
const MEMORY: u64 = 128 << 20;

#[test]
#[ignore = "a minute and more of random faults; scripts/torture runs it"]
fn torture() {
    let seed = setting("TORTURE_SEED", 1);
    // The histories of `prove` never have it.
    let kinds = Kinds {
        auto_recover: unattended::is_drawn(seed),
        ..Kinds::wanted(seed)
    };
    let report = run(seed, kinds, None);
    assert!(
        report.is_clean(),
        "the promise was broken:\n{}",
        report.brief()
    );
}

/// Each deliberate fault of the publisher is found, or the torture proves nothing.
#[cfg(feature = "faults")]
#[test]
#[ignore = "minutes of random faults; scripts/torture --prove runs it"]
fn prove() {
    use occasion::Occasion;
    use walpost::base::faults::Planted;
    const AHEAD: &[&str] = &["slot ahead", "lost"];
    // The promise that each one breaks, by what must be found.
    let all: [(Planted, &[&str]); 9] = [
        (Planted::LoseAtChange, &["lost"]),
        (Planted::ConfirmBeforeDelivery, AHEAD),
        (Planted::ConfirmKeepalives, AHEAD),
        (Planted::ConfirmUnwritten, AHEAD),
        (Planted::DropOutcome, &["lost"]),
        (Planted::NoteEarly, &["lost"]),
        (Planted::PassHeld, &["out of order"]),
        (Planted::TrustBrokers, &["out of order"]),
        (Planted::SendUnverified, &["not fenced"]),
    ];
    let all = all.map(|(fault, signs)| (fault.name(), signs));
    let wanted = std::env::var("TORTURE_FAULT").unwrap_or_default();
    let is_wanted = |fault: &&(&str, &[&str])| {
        wanted.is_empty() || wanted.split(',').any(|name| name == fault.0)
    };
    for name in wanted.split_terminator(',') {
        assert!(
            all.iter().any(|fault| fault.0 == name),
            "the torture has no fault {name}"
        );
    }
    let seed = setting("TORTURE_SEED", 1);
    let (mut missed, mut passed) = (Vec::new(), Vec::new());
    for (fault, signs) in all.iter().filter(is_wanted) {
        println!("\ndeliberate fault: {fault}");
        let occasion = Occasion::of(fault);
        // Not every history gives it an occasion.
        let is_found = (seed..seed + ATTEMPTS).any(|seed| {
            let kinds = occasion.map_or_else(|| Kinds::wanted(seed), Occasion::kinds);
            let report = run(seed, kinds, Some(fault));
            // One that gets stuck is noticed by anybody: that proves nothing.
            assert!(!report.has("not drained"), "{fault} is no such fault");
            signs.iter().any(|sign| report.has(sign))
        });
        let outcome = if is_found { "found" } else { "NOT FOUND" };
        println!("deliberate fault {fault}: {outcome}");
        if !is_found {
            missed.push(*fault);
        }
        // Otherwise the finding could be the history's doing.
        if let Some(occasion) = occasion.filter(|occasion| !passed.contains(occasion)) {
            println!("\nthe same history without {fault}");
            let report = run(seed, occasion.kinds(), None);
            assert!(report.is_clean(), "without {fault}:\n{}", report.brief());
            passed.push(occasion);
        }
    }
    assert!(missed.is_empty(), "the torture does not see {missed:?}");
}

/// A setting of the run; the names don't begin with `WALPOST_`, which the publisher would refuse.
fn setting(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{variable}: {text:?} is no number")),
        Err(_) => default,
    }
}

fn is_distant() -> bool {
    setting("TORTURE_DISTANT", 0) > 0
}

fn is_exactly_once() -> bool {
    setting("TORTURE_EXACTLY_ONCE", 0) > 0
}

/// One run, told as it goes. `deliberate` is a fault that the publisher has in it.
fn run(seed: u64, kinds: Kinds, deliberate: Option<&str>) -> Report {
    let seconds = setting("TORTURE_SECONDS", 60);
    println!("seed {seed}, {seconds} s");
    let mix = kinds.mix;
    if mix.is_on() {
        println!("  {mix}");
    }
    if kinds.auto_recover {
        println!("  with auto_recover");
    }
    let mut dice = Dice::from_seed(seed);
    // Where few rows may be on their way, nothing is received once they are, and hardly anything can
    // be confirmed too early.
    let is_proof = deliberate.is_some() || kinds.occasion.is_some();
    let mut world = World::new(kinds, is_proof, &mut dice.fork());
    println!("  {}", world.described);
    if let Some(fault) = deliberate {
        for walpost in &mut world.walposts {
            walpost.environment("FAULT", fault);
        }
    }
    let history = History::new();
    let postgres_log = world.cluster.get_mut().expect("not used yet").log.clone();
    let World {
        walposts,
        scene,
        wires,
        brokers,
        registry,
        cluster,
        in_flight,
        ..
    } = &mut world;
    let (scene, wires, cluster, in_flight) = (&*scene, &*wires, &*cluster, *in_flight);
    let (brokers, registry) = (&**brokers, registry.as_ref());
    // A new slot would wait for the load's open transactions.
    let mut projection = kinds
        .projection
        .then(|| Projection::new(scene, wires, brokers, Handler::of(seed), &history));
    let load = World::load(scene, kinds, brokers.sizes(), &mut dice.fork());
    let shares = Share::all(kinds);
    let (mut keepers, mut observed) = (Vec::new(), Vec::new());
    for (share, walposts) in shares.iter().zip(walposts.chunks(wires.len())) {
        let mut keeper = Keeper::new(scene, walposts, wires, brokers, kinds, &history);
        keeper.is_roomy = in_flight >= ROOMY;
        if !keepers.is_empty() {
            keeper.assign(share.slot(scene));
        }
        observed.push(Observed::of(
            scene,
            &keeper.slot,
            world::observed_publication(&keeper.slot, kinds),
        ));
        keepers.push(keeper);
    }
    let first_end = shares.partition_point(|share| share.is_first());
    let next_start = shares.partition_point(|share| !share.is_next());
    let mut handed_over = None;
    let mut members = (mix.is_on() || setting("TORTURE_CONSUME", 0) > 0)
        .then(|| Members::new(scene, wires, brokers, registry, mix, &history));
    thread::scope(|threads| {
        let history = &history;
        let (present, next) = keepers.split_at_mut(next_start);
        let (first, second_group) = present.split_at_mut(first_end);
        let mut part = |act: Box<dyn FnOnce(Dice) + Send>| {
            let dice = dice.fork();
            threads.spawn(move || guard(history, || act(dice)));
        };
        part(Box::new(|mut dice| {
            if next.is_empty() {
                return shards::keep(first, None, cluster, dice);
            }
            let half = Some(Duration::from_secs(seconds / 2));
            shards::keep(first, half, cluster, dice.fork());
            // The manual asks for no open dead letter, which needs their cause repaired.
            load.pause_poison(true);
            handed_over = renumbering::change(first, next, &mut dice);
            load.pause_poison(false);
            if handed_over.is_some() {
                shards::keep(next, half, cluster, dice);
            }
            history.end();
        }));
        if kinds.next_count.is_some() && mix.has(Feature::RabbitMq) {
            // It takes no dice, so the other parts keep theirs.
            let load = &load;
            threads.spawn(move || renumbering::limit_backlog(scene, load, history));
        }
        if kinds.servers {
            part(Box::new(|dice| brokers.harm(scene, history, dice)));
            part(Box::new(|dice| {
                faults::postgres(cluster, scene, history, dice);
            }));
        }
        for (n, wires) in wires.iter().enumerate().filter(|_| kinds.servers) {
            for (wire, server) in [(&wires.broker, "broker"), (&wires.postgres, "postgresql")] {
                let name = format!("wire {} to {server}", n + 1);
                part(Box::new(move |dice| {
                    faults::wire(&name, wire, history, dice)
                }));
            }
        }
        if kinds.random_poison() {
            part(Box::new(|dice| {
                letters::operate(scene, brokers, history, dice)
            }));
        }
        if let Some(members) = &mut members {
            part(Box::new(move |dice| members.keep(dice)));
        }
        for (Observed { samples, decoder }, share) in observed.iter_mut().zip(&shares) {
            part(Box::new(|_| {
                observer::sample(scene, &share.slot(scene), history, samples)
            }));
            if !share.is_next() {
                part(Box::new(|_| decoder.follow(history)));
            }
        }
        for keeper in second_group {
            part(Box::new(|dice| shards::keep_other(keeper, dice)));
        }
        if mix.has(Feature::Delayed) {
            part(Box::new(|dice| delayed::schedule(scene, history, dice)));
        }
        if let Some(registry) = registry.filter(|_| kinds.servers) {
            part(Box::new(|dice| faults::registry(registry, history, dice)));
        }
        if let Some(projection) = &mut projection {
            part(Box::new(move |dice| projection.act(dice)));
        }
        watch(
            scene,
            brokers,
            history,
            seconds + kinds.next_count.map_or(0, |_| renumbering::LONGEST),
        );
    });
    println!("  faults lifted");
    judge_load(&load.stop(), &history);
    // Before the hand-over a new slot stands beyond rows that the old ones still have.
    for observed in &mut observed[next_start..] {
        observed
            .samples
            .retain(|sample| Some(sample.at) > handed_over);
    }
    let running = match handed_over {
        Some(_) => first_end..shares.len(),
        None => 0..next_start,
    };
    keepers.truncate(running.end);
    let (drained, kept) = settle(&mut keepers[running.clone()], &mut observed[running]);
    if kinds.auto_recover {
        keepers.iter().for_each(Keeper::judge_pauses);
    }
    let peak = keepers.iter().fold(0, |peak, keeper| keeper.peak.max(peak));
    let starts: usize = keepers.iter().map(|keeper| keeper.starts).sum();
    let ends: Vec<_> = keepers
        .into_iter()
        .map(|keeper| (keeper.gaps, keeper.ended))
        .collect();
    if peak > MEMORY {
        let text = format!("a process had {} MiB resident", peak >> 20);
        history.found("memory", None, text);
    }
    // The last act writes rows of all keys for one publisher.
    if !is_proof && kinds.has_one_slot() {
        let (walpost, wires) = (&mut walposts[..1], &wires[..1]);
        finale::poison(
            scene,
            walpost,
            wires,
            brokers,
            &mut observed[0],
            &history,
            &mut dice,
        );
    }
    for observed in &mut observed[..next_start] {
        observed.decoder.finish();
    }
    let slots = shares
        .into_iter()
        .zip(walposts.chunks(wires.len()))
        .zip(observed)
        .zip(ends);
    let slots: Vec<_> = slots
        .map(|(((share, walposts), observed), (gaps, ended))| SlotRun {
            share,
            walposts,
            observed,
            gaps,
            ended,
        })
        .collect();
    let judge = Judge::new(scene, brokers, &history, &slots, mix);
    let SlotVerdict {
        evidence,
        observed,
        terms,
        judged,
    } = judge.judge_rows();
    let (mut effects, mut logs) = (0, brokers.logs());
    logs.push(("postgresql".into(), postgres_log));
    if let Some(members) = &mut members {
        effects = members.finish(mix.is_on().then(|| judge.consumed_events()).as_deref());
        logs.extend(members.logs());
    }
    if let Some(projection) = &mut projection {
        guard(&history, || projection.finish(&mut dice));
        logs.extend(projection.logs());
    }
    if mix.has(Feature::Kafka) {
        guard(&history, || judge.audit(mix));
    }
    let pools = report::told(walposts, "among several producers");
    if is_distant() && pools == 0 {
        let text = "no publisher used several producers".into();
        history.found("harness", None, text);
    }
    let verdict = &judged.verdict;
    let report = Report {
        findings: history.take_findings(),
        figures: format!(
            "seed {seed}, {seconds} s: {} committed, {} of them removed, {} received, {} repeated, {} of them late, {} recovered; {} left out by the publication; \
             {kept} dead letters, {} ignored; \
             {} faults, {starts} starts of publishers, {} streams, {} take-overs, {} new producers, {pools} larger pools; drained in {drained:.1} s; \
             {} samples of the slot; peak {} MiB; {effects} effects of consumers",
            verdict.committed,
            scene.sql.number("SELECT count(*) FROM public.removed"),
            verdict.arrived,
            verdict.repeats,
            judged.late,
            evidence.recovered,
            evidence.count_left_out(observed),
            evidence.count_ignored(),
            history.counts().values().sum::<usize>(),
            report::told(walposts, "replication started"),
            terms.take_overs(),
            report::told(walposts, "new producer;"),
            observed.samples.len(),
            peak >> 20,
        ),
    };
    let kept = Kept {
        scene,
        walposts,
        servers: logs,
        history: &history,
        evidence: &evidence,
        observed,
        terms: &terms,
    };
    report.print(&history, seed, |folder| kept.write(folder));
    report
}

/// Has everything published, and stops the publishers. Returns the seconds of the first drain, and the number of dead letters.
fn settle(keepers: &mut [Keeper], observed: &mut [Observed]) -> (f64, i64) {
    let Keeper {
        scene,
        history,
        kinds,
        ..
    } = keepers[0];
    let drain = |keepers: &mut [Keeper], observed: &mut [Observed]| -> f64 {
        let slots = keepers.iter_mut().zip(observed);
        slots
            .map(|(keeper, observed)| observed.drain(scene, keeper, history))
            .sum()
    };
    let (drained, mut letters) = (drain(keepers, observed), 0);
    if kinds.mix.has(Feature::Marking) {
        marking::await_marks(&mut keepers[0]);
    }
    if kinds.mix.has(Feature::Delayed) {
        delayed::finish(&mut keepers[0]);
        drain(keepers, observed);
    }
    if kinds.random_poison() && history.is_clean() {
        backlog::sustain(keepers, observed);
        drain(keepers, observed);
    }
    if kinds.poison {
        letters = letters::close(scene, &mut keepers[0], history);
        drain(keepers, observed);
    }
    for keeper in keepers {
        keeper.wait_roles();
        keeper.stop_drained();
    }
    (drained, letters)
}

/// A kind of transaction that never works tests nothing.
fn judge_load(tally: &Tally, history: &History) {
    let mut counts = Vec::new();
    for (kind, Attempts { done, failed }) in tally {
        counts.push(format!("{kind:?} {done} of {}", done + failed));
        if *done == 0 && *failed >= HOPELESS {
            let text = format!("all {failed} transactions of kind {kind:?} failed");
            history.found("harness", None, text);
        }
    }
    println!("  transactions: {}", counts.join(", "));
}

/// A thread that cannot go on ends the run.
fn guard(history: &History, act: impl FnOnce()) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(act)) {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        history.found("harness", None, text.unwrap_or("a panic").to_owned());
    }
}

/// Tells how it goes until the time is over.
fn watch(scene: &Scene, brokers: &dyn Brokers, history: &History, seconds: u64) {
    let began = Instant::now();
    let sql = Sql::new(scene.server.superuser(&scene.tag));
    let unknown = || "?".to_owned();
    while began.elapsed() < Duration::from_secs(seconds) && history.pass(1_000 * seconds.min(10)) {
        let count = sql
            .try_rows("SELECT (SELECT count(*) FROM public.outbox) + (SELECT count(*) FROM public.removed)")
            .ok();
        let committed = count.and_then(|rows| rows.into_iter().next()?.into_iter().next()?);
        let received = brokers.count(scene, &[WIDE, TIGHT].map(|kind| scene.topic(kind)));
        println!(
            "  {:>4} s  {} committed, {} records at the brokers, {} faults",
            began.elapsed().as_secs(),
            committed.unwrap_or_else(unknown),
            received.map_or_else(unknown, |count| count.to_string()),
            history.counts().values().sum::<usize>(),
        );
    }
    history.end();
}
