//! What the handler `http` calls. Requests and answers are lost with those who wait for them.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant},
};

use walpost::consume::core::{
    Applier as _, ApplySettings, CallResult, ConsumerRecord, Ownership,
    http::{EventRef, HttpApplier, HttpStep, RequestRoom},
};

use super::{
    database::{Connection, Lost, turn},
    world::{Application, Shared, World},
};

impl World {
    fn event_of(record: &ConsumerRecord) -> usize {
        record.event_id.parse().expect("a number")
    }

    /// Once for each call, or once for each event id if the application claims them.
    fn arrive(&mut self, event: usize) {
        let application = self.http.as_mut().expect("the handler http");
        if !application.claims || !application.effects.contains(&event) {
            application.effects.push(event);
        }
    }

    /// A request whose caller is gone arrives after all. The first arrival is the caller's successor's to repeat.
    pub fn land(&mut self) {
        let Some(application) = &mut self.http else {
            return;
        };
        if let Some(event) = application.flying.pop()
            && application.effects.contains(&event)
            && self.outcome(event) == CallResult::Applied
        {
            self.note(|| format!("a lost call for event {event} arrives"));
            self.arrive(event);
        }
    }

    /// The database is put back, but the application isn't.
    pub fn forget_answers(&mut self) {
        let letters = self.disk.letters.iter();
        let ignored = letters.filter(|(_, letter)| letter.status == super::world::Status::Ignored);
        let ignored: Vec<_> = ignored.map(|(event, _)| *event).collect();
        if let Some(Application {
            effects,
            lost_answers,
            loose,
            ..
        }) = &mut self.http
        {
            for event in effects {
                *lost_answers.entry(*event).or_default() += 1;
            }
            loose.extend(ignored);
        }
    }
}

/// Calls of one owner, and answers that are not written yet. Without him they are lost.
struct Calls {
    world: Shared,
    under_way: Vec<(EventRef, ConsumerRecord)>,
    answered: Vec<usize>,
}

impl Drop for Calls {
    fn drop(&mut self) {
        let mut world = self.world.borrow_mut();
        let under_way = self.under_way.iter();
        let under_way: Vec<_> = under_way
            .map(|(_, record)| World::event_of(record))
            .collect();
        for event in under_way.iter().chain(&self.answered) {
            let flies = under_way.contains(event) && world.dice.one_in(2);
            let application = world.http.as_mut().expect("the handler http");
            *application.lost_answers.entry(*event).or_default() += 1;
            if flies {
                application.flying.push(*event);
            }
        }
    }
}

/// A window that other partitions fill and free, also in the middle of a step.
#[derive(Debug, Default)]
struct ChangingWindow(AtomicUsize);

impl RequestRoom for ChangingWindow {
    fn room(&self) -> usize {
        [3, 3, 1, 3, 0, 2, 3][self.0.fetch_add(1, Relaxed) % 7]
    }
}

/// What the driver does for a partition.
pub struct Caller {
    lane: HttpApplier,
    calls: Calls,
}

impl Caller {
    pub fn new(world: Shared, owned: Ownership, settings: ApplySettings) -> Self {
        let calls = Calls {
            world,
            under_way: Vec::new(),
            answered: Vec::new(),
        };
        Caller {
            lane: HttpApplier::new(owned, settings, 3, 0).with_window(ChangingWindow::default()),
            calls,
        }
    }

    pub fn push(&mut self, record: ConsumerRecord) {
        self.lane.push(record);
    }

    pub fn waiting(&self) -> usize {
        self.lane.waiting()
    }

    /// Perhaps a call is answered.
    fn hear(&mut self, now: Instant) -> bool {
        let Calls {
            world,
            under_way,
            answered,
        } = &mut self.calls;
        let mut world = world.borrow_mut();
        let found = world.dice.below(under_way.len().max(1));
        let Some((_, record)) = under_way.get(found) else {
            return false;
        };
        let event = World::event_of(record);
        // A few calls take much longer than others.
        if !world.dice.one_in(if event % 4 == 1 { 60 } else { 2 }) {
            return false;
        }
        let (of, _) = under_way.swap_remove(found);
        let answer = world.outcome(event);
        world.note(|| format!("the answer for event {event} is {answer:?}"));
        if answer == CallResult::Applied {
            world.arrive(event);
            answered.push(event);
        }
        let pause = world.dice.one_in(4).then_some(Duration::from_secs(5));
        self.lane.record_result(of, answer, pause, now);
        true
    }

    /// `false`: the partition is lost.
    pub async fn step(&mut self, connection: &mut Connection, now: Instant) -> Result<bool, Lost> {
        if self.hear(now) {
            turn().await;
        }
        let Calls {
            world,
            under_way,
            answered,
        } = &mut self.calls;
        match self.lane.step(connection, now).await? {
            HttpStep::Fenced => return Ok(false),
            HttpStep::Worked(_, calls) => {
                for (of, record) in &calls {
                    let session = connection.id;
                    let call =
                        || format!("session {session} calls {of:?}, event {}", record.event_id);
                    world.borrow_mut().note(call);
                }
                under_way.extend(calls);
            }
            HttpStep::Idle => {}
        }
        // Whatever was answered before is written.
        answered.clear();
        Ok(true)
    }
}
