//! One partition while it is ours: taken over in the database, read from the position there, and applied.

use std::{
    ops::ControlFlow,
    sync::Arc,
    time::{Duration, Instant},
};

use rdkafka::error::{KafkaError, KafkaResult};
use tokio::{
    sync::{mpsc::UnboundedSender, oneshot},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{added_partition, reader::Feed};
use crate::{
    base::{
        backoff::Backoff,
        error::{Failure, Stop},
    },
    consume::{
        consumer::{Consumer, Handler},
        core::{BatchSummary, ConsumerRecord, Ownership, PartitionStore as _, ReadWindow},
        handler::{Next, Work},
        source::kafka::reader::{broken, is_final, is_gap},
        status::{Component, ConsumerStatus},
        store::{
            classify,
            client::{StoreError, unless_stopped},
            pool::ConnectionPool,
        },
    },
    os::{
        retry::{Attempted, Retried, keep_trying},
        shutdown::{Vital, until},
    },
};

/// With nothing to do, the partition is looked at this often: for letters that are due or that operators act on, and
/// whether it is still as it was left.
const LOOK: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// What the driver is told.
#[derive(Debug)]
pub enum News {
    /// The partition is ours, and is to be read from this offset on. `begins` gets the answer once the Kafka client does so.
    TakenOver {
        partition: i32,
        position: i64,
        begins: oneshot::Sender<()>,
    },
    /// The Kafka client returned this instead of a record.
    Refused(KafkaError),
    Settled(BatchSummary),
    Ends(Stop),
}

pub struct Owner {
    pub partition: i32,
    pub records: Feed,
    pub consumer: Arc<Consumer>,
    pub pool: Arc<ConnectionPool>,
    pub status: Arc<ConsumerStatus>,
    pub news: UnboundedSender<News>,
    /// Finish the transaction that is open, and no other.
    pub stop: CancellationToken,
}

impl Retried for &Owner {
    async fn attempt(&mut self, pauses: &mut Backoff) -> Attempted {
        let Some(ownership) = unless_stopped(&self.stop, self.take_over())
            .await
            .transpose()?
        else {
            return Ok(ControlFlow::Break(()));
        };
        self.apply(ownership, pauses)
            .await
            .map(ControlFlow::Continue)
    }

    fn failed(&mut self, error: &str) -> bool {
        self.is_news(error)
    }
}

impl Owner {
    /// Until it is told to stop.
    pub async fn work(self) {
        let _vital = Vital;
        let pauses = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        if let Err(stop) = keep_trying(&mut &self, pauses, &self.stop).await {
            let _ = self.news.send(News::Ends(stop));
        }
    }

    async fn rest(&self, pause: Duration) {
        until(&self.stop, sleep(pause)).await;
    }

    /// Pauses after a batch of a function. Requests of handler `http` wait one by one instead.
    async fn keep_rate(&self, applied: u64, began: Instant) {
        if let Handler::Sql {
            rate_limit: Some(limit),
            ..
        } = &self.consumer.handler
            && applied > 0
        {
            until(&self.stop, limit.pause_after(applied, began)).await;
        }
    }

    fn is_news(&self, error: &str) -> bool {
        self.status
            .fails(Component::Database(self.partition), error.into())
    }

    fn complains(&self, error: &anyhow::Error) {
        let text = format!("{error:#}");
        if self.is_news(&text) {
            warn!("{text}; trying again");
        }
    }

    async fn take_over(&self) -> Result<Ownership, Failure> {
        let mut session = self.pool.borrow().await?;
        let ownership = session.take_over(self.partition).await;
        ownership.map_err(|lost| classify(lost.0))
    }

    /// Returns once the Kafka client reads from there on, or when told to stop.
    async fn begin(&self, position: i64) {
        let partition = self.partition;
        info!(partition, position, "partition taken over");
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
        while !self.stop.is_cancelled() {
            let (begins, begun) = oneshot::channel();
            let news = News::TakenOver {
                partition,
                position,
                begins,
            };
            let _ = self.news.send(news);
            match until(&self.stop, begun).await {
                None | Some(Ok(())) => return,
                // It cannot yet.
                Some(Err(_)) => self.rest(backoff.pause()).await,
            }
        }
    }

    /// Kafka's refusal may be the only sign of a truncated log, so it is stored before the process ends.
    async fn store_gap(
        &self,
        ownership: &Ownership,
        offset: i64,
        backoff: &mut Backoff,
    ) -> Result<(), Failure> {
        loop {
            let stored = async {
                let session = self.pool.borrow().await?;
                let stored = session.mark_out_of_range(ownership, offset).await;
                stored.map_err(|lost| classify(lost.0))
            };
            match stored.await {
                Err(Failure::Passing(error)) => self.complains(&error),
                stored => return stored,
            }
            sleep(backoff.pause()).await;
        }
    }

    fn takes(
        &self,
        next: KafkaResult<ConsumerRecord>,
        work: &mut Work,
        waits: &mut Waiting,
    ) -> Result<(), Failure> {
        match next {
            // After a rebalance the client may return the last one again.
            Ok(record) if record.offset < waits.next => {}
            Ok(record) if self.consumer.parser.is_encoded(&record) => {
                waits.encoded = Some(record);
            }
            Ok(record) => {
                waits.push(&record);
                work.push(record);
            }
            Err(error) if is_final(&error) => return Err(Failure::Stop(broken(&error))),
            Err(error) if is_gap(&error) => waits.refused = Some(error),
            Err(error) => {
                let _ = self.news.send(News::Refused(error));
            }
        }
        Ok(())
    }

    /// Takes the records that are there, as far as there is room and they can be decoded.
    async fn take_ready(&self, work: &mut Work, waits: &mut Waiting) -> Result<(), Failure> {
        loop {
            if waits.encoded.is_some() {
                until(&self.stop, self.decode(work, waits)).await;
            }
            match waits.has_room(work).then(|| self.records.ready()).flatten() {
                Some(next) => self.takes(next, work, waits)?,
                None => return Ok(()),
            }
        }
    }

    /// Passes the encoded record on, unless the registry is down. Cancel-safe.
    async fn decode(&self, work: &mut Work, waits: &mut Waiting) {
        let Some(record) = &mut waits.encoded else {
            return;
        };
        let source = Component::Registry(self.partition);
        match self.consumer.parser.decode(record).await {
            Ok(()) => {
                let record = std::mem::take(record);
                waits.encoded = None;
                waits.push(&record);
                work.push(record);
                self.status.works(source);
            }
            Err(failure) => {
                if self.status.fails(source, failure.text.clone()) {
                    warn!("{failure}; trying again");
                }
            }
        }
    }

    /// Moves the position past offsets that have no record. If the partition was lost, the next step says so.
    async fn pass(&self, work: &mut Work, to: i64) -> Result<(), Failure> {
        let mut session = self.pool.borrow().await?;
        if let Err(lost) = work.pass(&mut session, to).await {
            self.complains(&lost.0);
        }
        Ok(())
    }

    /// Until the partition isn't as it was left.
    async fn apply(&self, ownership: Ownership, backoff: &mut Backoff) -> Result<(), Failure> {
        let partition = self.partition;
        self.status.moves(partition, ownership.position, None);
        self.begin(ownership.position).await;
        // Another owner may have got past the record that waited.
        self.status.works(Component::Registry(partition));
        let mut waits = Waiting::new(ownership.position);
        let mut work = Work::new(ownership, &self.consumer);
        let mut may_be_new =
            partition > 0 && ownership.position == 0 && ownership.gaps_accepted == 0;
        while !self.stop.is_cancelled() {
            waits.window.keep(work.waiting());
            self.take_ready(&mut work, &mut waits).await?;
            if waits.refused.is_some() {
                break;
            }
            self.status
                .moves(partition, work.position(), waits.window.oldest());
            if may_be_new
                && work.waiting() > 0
                && let Feed::Topic(records) = &self.records
            {
                let wait = added_partition::wait(partition, records, &self.pool, &self.consumer);
                until(&self.stop, wait).await.transpose()?;
                may_be_new = false;
                continue;
            }
            let began = Instant::now();
            let Some(borrowed) = until(&self.stop, self.pool.borrow()).await else {
                break;
            };
            let stepped = match borrowed {
                Ok(mut session) => {
                    session.set_stop(&self.stop);
                    work.step(&mut session).await
                }
                Err(Failure::Passing(error)) => Err(StoreError(error)),
                Err(stop) => return Err(stop),
            };
            let next = match stepped {
                Ok(next) => next,
                Err(lost) if self.stop.is_cancelled() => {
                    warn!(partition, "{:#}", lost.0);
                    break;
                }
                Err(lost) => {
                    // The transaction may have got through: then the partition isn't as it was left.
                    self.complains(&lost.0);
                    self.rest(backoff.pause()).await;
                    continue;
                }
            };
            backoff.reset();
            self.status.works(Component::Database(partition));
            match next {
                Next::Fenced => {
                    warn!(
                        partition,
                        "the partition was taken over by another process, a transaction was interrupted, or the database was put back: reading again from its position"
                    );
                    // Calls of its keys must not come twice at a time.
                    work.finish().await;
                    return Ok(());
                }
                Next::Again(done) => {
                    self.records.acknowledge(work.position());
                    let applied = done.applied;
                    if done != BatchSummary::default() {
                        self.status.works(Component::Handler(partition));
                        self.status.has_done(&done);
                        done.log_skipped(partition);
                        let _ = self.news.send(News::Settled(done));
                    }
                    self.keep_rate(applied, began).await;
                }
                Next::Wait(pause, why) => {
                    let why = format!("{} fails: {why}", self.consumer.handler);
                    if self
                        .status
                        .fails(Component::Handler(partition), why.clone())
                    {
                        warn!("{why}; trying again");
                    }
                    self.rest(pause).await;
                }
                Next::Rest => {
                    if !work.is_failing() {
                        self.status.works(Component::Handler(partition));
                    }
                    // Records that wait for another try have pauses of their own.
                    let look = if work.waiting() == 0 {
                        LOOK
                    } else {
                        LOOK_AGAIN
                    };
                    let has_none = work.waiting() == 0 && waits.encoded.is_none();
                    tokio::select! {
                        () = self.stop.cancelled() => {}
                        () = sleep(look) => {
                            let read_to = self.records.position().filter(|_| has_none);
                            if let Some(to) = read_to.filter(|to| *to > work.position()) {
                                unless_stopped(&self.stop, self.pass(&mut work, to)).await.transpose()?;
                            }
                        }
                        () = work.answered() => {}
                        next = self.records.next(), if waits.has_room(&work) => self.takes(next, &mut work, &mut waits)?,
                    }
                }
            }
        }
        if let Some(error) = waits.refused {
            self.store_gap(&ownership, waits.next.max(work.position()), backoff)
                .await?;
            // The driver reports what is missing, and ends the process.
            let _ = self.news.send(News::Refused(error));
            self.stop.cancelled().await;
        }
        while work.finish().await {
            let mut session = self.pool.borrow().await?;
            let written = work.step(&mut session).await;
            match written.map_err(|lost| Failure::Passing(lost.0))? {
                Next::Fenced => break,
                Next::Again(done) => done.log_skipped(partition),
                Next::Rest | Next::Wait(..) => {}
            }
            self.records.acknowledge(work.position());
            self.status.moves(partition, work.position(), None);
        }
        Ok(())
    }
}

/// What was read of the partition.
struct Waiting {
    window: ReadWindow,
    /// No earlier offset comes.
    next: i64,
    /// Kafka does not have what comes next.
    refused: Option<KafkaError>,
    /// The next record, until it is decoded. No later one is read meanwhile.
    encoded: Option<ConsumerRecord>,
}

impl Waiting {
    fn new(position: i64) -> Self {
        Waiting {
            window: ReadWindow::default(),
            next: position,
            refused: None,
            encoded: None,
        }
    }

    fn push(&mut self, record: &ConsumerRecord) {
        self.next = record.offset + 1;
        self.window.push(record);
    }

    fn has_room(&self, work: &Work) -> bool {
        self.encoded.is_none() && !self.window.is_full(work.head_failures())
    }
}
