//! The task that carries out the publisher's requests on the table of dead letters, on a connection of its
//! own. The event loop never waits for it: a reply arrives like any other event.
//!
//! # Invariants
//!
//! - At most one request is in progress, and each gets exactly one reply, within a time limit.
//! - Writes that have failed are handed back with the error, so that none is lost.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};
use tokio_postgres::Client;
use tracing::debug;

use super::store::{
    self, BytesMoved, DeadLetterLoader, OutboxSource, OutboxTables, PacedCounts, Remapping,
    ResentRowLoader, StoreError, find_event,
};
use crate::{
    base::{error::Failure, growing_timeout::GrowingTimeout},
    config::{Config, Mode},
    core::{
        dead_letter::messages::{
            DeadLetter, RequestError, Requester, SlotOwner, StoreReply, StoreRequest, WriteResult,
            Written,
        },
        record::relations::Relations,
        wal::position::Lsn,
    },
    os::shutdown::Vital,
    postgres::client::{
        conninfo::ConnInfo,
        error::{of_statement, of_write},
        settings, sql,
    },
};

/// The server's limit for a statement, and how far it grows. It includes the time to send the result. A request
/// that takes twice as long is given up, and the connection with it. A commit that waits for a standby is no
/// part of its statement, so it is not cut short.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(40);

/// In bytes: the buffers of a connection that moved more are not kept.
const LARGE: u64 = 16 << 20;

/// Events that operators want sent again are looked for in their tables for this long at once: without
/// an index each of them takes a while, and other requests wait meanwhile.
const FINDING: Duration = Duration::from_secs(1);

/// Whether the database lacks characters that UTF-8 has. One without an encoding takes any.
const ENCODING: &str = "SELECT pg_catalog.current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII') AS lacks_characters";

/// The driver's end of the task.
pub struct DeadLetterWriter {
    requests: mpsc::Sender<(u64, Requester, StoreRequest)>,
    answers: mpsc::Receiver<(u64, Result<StoreReply, RequestError>)>,
    asked: u64,
    waiting: bool,
    disconnect: Arc<Notify>,
}

impl DeadLetterWriter {
    /// For the configured outbox tables.
    pub fn of(config: &Config, info: &ConnInfo) -> DeadLetterWriter {
        let application = format!("walpost:{}", config.postgres.slot);
        let mut sources = Vec::from_iter(config.outbox.iter().map(OutboxSource::from));
        let reads_all = config.cleanup.mode == Mode::Delete || config.postgres.auto_recover;
        for source in &mut sources {
            source.is_read_unasked |= reads_all;
        }
        DeadLetterWriter::spawn(info.clone(), application, sources)
    }

    fn spawn(info: ConnInfo, application: String, sources: Vec<OutboxSource>) -> DeadLetterWriter {
        let (requests, requested) = mpsc::channel(1);
        let (answer, answers) = mpsc::channel(1);
        let task = WriterTask {
            info,
            application,
            sources,
            client: None,
            ascii: false,
            paced_counts: PacedCounts::default(),
            loading: None,
            resent: None,
            relations: Relations::new(Vec::new()),
        };
        let writer = DeadLetterWriter::at(requests, answers);
        tokio::spawn(task.run(requested, answer, writer.disconnector()));
        writer
    }

    /// Notifying it closes the connection once it is idle. The next request opens another.
    pub fn disconnector(&self) -> Arc<Notify> {
        self.disconnect.clone()
    }

    /// `answer` does it all, without a server.
    pub fn answering(
        mut answer: impl FnMut(StoreRequest) -> StoreReply + Send + 'static,
    ) -> DeadLetterWriter {
        let (requests, mut requested) = mpsc::channel(1);
        let (answered, answers) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some((number, _, request)) = requested.recv().await {
                if answered.send((number, Ok(answer(request)))).await.is_err() {
                    return;
                }
            }
        });
        DeadLetterWriter::at(requests, answers)
    }

    fn at(
        requests: mpsc::Sender<(u64, Requester, StoreRequest)>,
        answers: mpsc::Receiver<(u64, Result<StoreReply, RequestError>)>,
    ) -> DeadLetterWriter {
        DeadLetterWriter {
            requests,
            answers,
            asked: 0,
            waiting: false,
            disconnect: Arc::default(),
        }
    }

    pub fn is_free(&self) -> bool {
        !self.waiting
    }

    /// Begins a request. The writer must be free.
    pub fn request(&mut self, requester: Requester, request: StoreRequest) {
        assert!(self.is_free());
        self.asked += 1;
        // The channel has room: the last answer was taken.
        self.waiting = self
            .requests
            .try_send((self.asked, requester, request))
            .is_ok();
    }

    /// Waits for the reply. Cancel-safe.
    pub async fn answer(&mut self) -> Result<StoreReply, RequestError> {
        loop {
            match self.answers.recv().await {
                Some((number, answer)) if number == self.asked => {
                    self.waiting = false;
                    return answer;
                }
                Some(_) => {}
                None => {
                    self.waiting = false;
                    let ended = anyhow!("internal error: the task that writes dead letters ended");
                    return Err(RequestError::Transient(ended, None));
                }
            }
        }
    }

    /// Waits for the request in progress, then makes this one and waits for its reply.
    pub async fn request_now(
        &mut self,
        requester: Requester,
        request: StoreRequest,
    ) -> Result<StoreReply, RequestError> {
        if self.waiting {
            let _ = self.answer().await;
        }
        self.request(requester, request);
        self.answer().await
    }
}

struct WriterTask {
    info: ConnInfo,
    application: String,
    sources: Vec<OutboxSource>,
    client: Option<Client>,
    /// The database may have no character for what dead letters say.
    ascii: bool,
    paced_counts: PacedCounts,
    /// The progress of [`StoreRequest::Load`].
    loading: Option<(Remapping, DeadLetterLoader)>,
    resent: Option<ResentRowLoader>,
    /// Those of the last load.
    relations: Relations,
}

impl WriterTask {
    async fn run(
        mut self,
        mut requests: mpsc::Receiver<(u64, Requester, StoreRequest)>,
        answers: mpsc::Sender<(u64, Result<StoreReply, RequestError>)>,
        disconnect: Arc<Notify>,
    ) {
        let _vital = Vital;
        let timeout = GrowingTimeout::new(STATEMENT_TIMEOUT, LONGEST_TIMEOUT);
        loop {
            let next = tokio::select! {
                biased;
                () = disconnect.notified() => {
                    self.client = None;
                    continue;
                }
                next = requests.recv() => next,
            };
            let Some((number, requester, mut request)) = next else {
                return;
            };
            let Requester::Publisher(owner) = requester else {
                unreachable!("a replay's requests go to `DeadLetterWriter::answering`");
            };
            self.loading = None;
            self.resent = None;
            if let StoreRequest::Load { relations, .. } = &mut request {
                std::mem::swap(&mut self.relations, relations);
            }
            let done = loop {
                let moved = BytesMoved::new(timeout.get());
                let limit = 2 * timeout.get();
                let began = Instant::now();
                let done = tokio::select! {
                    biased;
                    done = self.carry_out(&owner, &mut request, &moved) => Some(done),
                    () = overdue(limit, &moved) => None,
                };
                timeout.record(began.elapsed(), matches!(done, Some(Ok(_))));
                if moved.bytes() > LARGE {
                    self.client = None;
                }
                match done {
                    Some(Ok(WriterStep::Continues)) => {}
                    Some(done) => break done,
                    None => {
                        break Err(Failure::Transient(anyhow!(
                            "PostgreSQL did not answer within {} s",
                            (limit + moved.time()).as_secs()
                        ))
                        .into());
                    }
                }
            };
            let answer = match (done, request) {
                (Ok(WriterStep::Written(durable, fates)), StoreRequest::Write(writes)) => {
                    Ok(StoreReply::Written(Written {
                        durable,
                        writes,
                        fates,
                    }))
                }
                (Ok(WriterStep::Written(..) | WriterStep::Continues), _) => {
                    let other = anyhow!("internal error: the reply does not match the request");
                    Err(RequestError::Transient(other, None))
                }
                (Ok(WriterStep::Reply(done)), _) => Ok(done),
                (Err(WriterError::Fenced), _) => Err(RequestError::Fenced),
                (Err(WriterError::Failed(error)), request) => {
                    self.client = None;
                    debug!("dead letters: {error:#}");
                    let writes = match request {
                        StoreRequest::Write(writes) => Some(writes),
                        _ => None,
                    };
                    Err(RequestError::Transient(error, writes))
                }
            };
            if answers.send((number, answer)).await.is_err() {
                return;
            }
        }
    }

    async fn carry_out(
        &mut self,
        owner: &SlotOwner,
        request: &mut StoreRequest,
        moved: &BytesMoved,
    ) -> Result<WriterStep, WriterError> {
        if self.client.as_ref().is_none_or(Client::is_closed) {
            let client = sql::connect(&self.info, &self.application).await?;
            let refused = |error| of_statement(error, "write dead letters", &self.info);
            let timeout = settings::statement_timeout(moved.statement_timeout());
            let limits = format!("{}; {timeout}", settings::WRITER);
            client.batch_execute(&limits).await.map_err(refused)?;
            let row = client.query_one(ENCODING, &[]).await.map_err(refused)?;
            self.ascii = row.get("lacks_characters");
            self.client = Some(client);
        }
        let Some(client) = &mut self.client else {
            return Err(Failure::Transient(anyhow!("no connection to PostgreSQL")).into());
        };
        let is_write = matches!(request, StoreRequest::Write(_));
        let done = match request {
            StoreRequest::Load {
                receipted: receipted @ Some(_),
                ..
            } => {
                let mut runs = receipted.take().unwrap_or_default();
                let resolved = store::resolve_receipted(client, owner, &mut runs).await;
                *receipted = (!runs.is_empty()).then_some(runs);
                resolved.map(|()| WriterStep::Continues)
            }
            StoreRequest::Load {
                repeats_resent: repeats_resent @ true,
                confirmed,
                ..
            } => {
                *repeats_resent = false;
                let begun = ResentRowLoader::begin(client, owner, *confirmed).await;
                begun.map_err(StoreError::from).map(|resent| {
                    self.resent = Some(resent);
                    WriterStep::Continues
                })
            }
            StoreRequest::Load {
                confirmed,
                repeats_to,
                ..
            } => {
                let loading = DeadLetterLoader::new(owner.generation, *confirmed, *repeats_to);
                self.load_next(owner, loading, moved).await
            }
            StoreRequest::Write(writes) => store::write(client, owner, writes, self.ascii, moved)
                .await
                .map(|(durable, fates)| WriterStep::Written(durable, fates)),
            StoreRequest::Take(take) => store::take(client, owner, take, moved)
                .await
                .map(|taken| WriterStep::Reply(StoreReply::Taken(taken))),
            StoreRequest::Poll(poll) => store::poll(client, owner, poll, &mut self.paced_counts)
                .await
                .map(|polled| WriterStep::Reply(StoreReply::Polled(polled))),
            StoreRequest::Fetch { ids, max_bytes } => fetch(
                client,
                owner,
                OutboxTables {
                    sources: &self.sources,
                    info: &self.info,
                },
                &self.relations,
                ids,
                *max_bytes,
                moved,
            )
            .await
            .map(|letters| WriterStep::Reply(StoreReply::Fetched(letters))),
            StoreRequest::Opened(topic, after) => store::opened(client, owner, topic, *after)
                .await
                .map(|next| WriterStep::Reply(StoreReply::Opened(next))),
            StoreRequest::Retire(keep, after) => {
                let tables = OutboxTables {
                    sources: &self.sources,
                    info: &self.info,
                };
                let retired = store::retire(client, owner, tables, *keep, *after).await;
                retired.map(|(gone, next)| WriterStep::Reply(StoreReply::Retired { gone, next }))
            }
        };
        done.map_err(|refused| match refused {
            StoreError::Fenced => WriterError::Fenced,
            StoreError::Sql(error) if is_write => {
                of_write(error, "write dead letters", &self.info).into()
            }
            StoreError::Sql(error) => of_statement(error, "write dead letters", &self.info).into(),
        })
    }

    /// Takes the next step of a load, which begins with `empty`: a page of remapping, or one of reading.
    async fn load_next(
        &mut self,
        owner: &SlotOwner,
        empty: DeadLetterLoader,
        moved: &BytesMoved,
    ) -> Result<WriterStep, StoreError> {
        let client = self.client.as_mut().expect("the caller has connected");
        let tables = OutboxTables {
            sources: &self.sources,
            info: &self.info,
        };
        if let Some(resent) = self.resent.as_mut().filter(|resent| !resent.is_done()) {
            resent.read_next(client, tables).await?;
            return Ok(WriterStep::Continues);
        }
        let relations = &self.relations;
        let (mut remapping, mut loading) = match self.loading.take() {
            Some(progress) => progress,
            None => (Remapping::begin(client, owner, relations).await?, empty),
        };
        if remapping.is_done() {
            loading
                .next_page(client, &owner.slot, &self.sources)
                .await?;
        } else {
            remapping
                .next_page(client, owner, tables, relations, self.ascii, moved)
                .await?;
        }
        if loading.is_done() {
            let mut loaded = loading.finish_for_stream(client, owner).await?;
            loaded.resent = self.resent.take().map_or_default(ResentRowLoader::finish);
            return Ok(WriterStep::Reply(StoreReply::Loaded(Box::new(loaded))));
        }
        self.loading = Some((remapping, loading));
        Ok(WriterStep::Continues)
    }
}

/// Returns once the request has taken too long for its bytes, which are known only while it runs.
async fn overdue(limit: Duration, moved: &BytesMoved) {
    let began = Instant::now();
    while let Some(left) = (limit + moved.time()).checked_sub(began.elapsed()) {
        sleep(left.max(Duration::from_millis(1))).await;
    }
}

async fn fetch(
    client: &mut Client,
    owner: &SlotOwner,
    tables: OutboxTables<'_>,
    relations: &Relations,
    ids: &[i64],
    max_bytes: u64,
    moved: &BytesMoved,
) -> Result<Vec<DeadLetter>, StoreError> {
    let letters = store::fetch(client, owner, ids, max_bytes, moved).await?;
    let (resent, mut ready): (Vec<_>, Vec<_>) = letters.into_iter().partition(|l| l.resend);
    let mut bytes: u64 = ready.iter().map(|letter| letter.body.weight()).sum();
    let began = Instant::now();
    for mut letter in resent {
        // Those that are left stay `replaying` and are fetched next. How large an event is, is known once it is here.
        if bytes >= max_bytes || began.elapsed() >= FINDING {
            break;
        }
        find_event(client, tables, relations, &owner.slot, &mut letter, moved).await?;
        bytes += letter.body.weight();
        ready.push(letter);
    }
    Ok(ready)
}

enum WriterStep {
    /// There is more to load.
    Continues,
    Written(Lsn, Vec<WriteResult>),
    Reply(StoreReply),
}

enum WriterError {
    Fenced,
    Failed(anyhow::Error),
}

/// A missing right counts as transient too: nothing is lost while an operator grants it.
impl From<Failure> for WriterError {
    fn from(failure: Failure) -> Self {
        WriterError::Failed(match failure {
            Failure::Transient(error) => error,
            Failure::Fatal(stop) => stop.into(),
        })
    }
}
