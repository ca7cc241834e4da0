//! A task with a connection of its own that reads and writes dead letters. The driver never waits
//! for it; its answers arrive like any other event.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use tokio::{sync::mpsc, time::sleep};
use tokio_postgres::Client;
use tracing::debug;

use super::store::{self, Closed, Loading, Moved, Refused, STATEMENT_TIMEOUT, Source, find_event};
use crate::{
    config::Config,
    core::{
        dead_letter::{
            model::{Fate, Letter, Owner},
            orders::{Done, Order, Trouble, Written},
        },
        position::Lsn,
    },
    error::Failure,
    postgres::{conninfo::ConnInfo, failure::of_statement, sql},
    shutdown::Vital,
};

/// Nothing here waits for locks of others for long. The server ends what takes too long itself: a
/// statement that only we gave up would go on there. A commit that waits for a standby is no part of
/// its statement, so it is not cut short.
const LOCK_TIMEOUT: &str = "SET lock_timeout = '5s'";

/// An order that takes longer is given up and the connection with it: longer than the server's own
/// limit, so it is the connection that fails.
const TIMEOUT: Duration = Duration::from_secs(20);

/// In bytes: the buffers of a connection that moved more are not kept.
const LARGE: u64 = 16 << 20;

/// Events that operators want sent again are looked for in their tables for this long at once: without
/// an index each of them takes a while, and others wait for their turn.
const FINDING: Duration = Duration::from_secs(1);

/// Whether the database lacks characters that UTF-8 has. One without an encoding takes any.
const ENCODING: &str =
    "SELECT pg_catalog.current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII')";

/// The driver's end of the task.
pub struct Clerk {
    orders: mpsc::Sender<(u64, Owner, Order)>,
    answers: mpsc::Receiver<(u64, Result<Done, Trouble>)>,
    asked: u64,
    waiting: bool,
}

impl Clerk {
    /// For the configured outbox tables.
    pub fn of(config: &Config, info: &ConnInfo) -> Clerk {
        let application = format!("walpost:{}", config.postgres.slot);
        let sources = config.outbox.iter().map(Source::from).collect();
        Clerk::spawn(info.clone(), application, sources)
    }

    fn spawn(info: ConnInfo, application: String, sources: Vec<Source>) -> Clerk {
        let (orders, ordered) = mpsc::channel(1);
        let (answer, answers) = mpsc::channel(1);
        let task = Task {
            info,
            application,
            sources,
            client: None,
            ascii: false,
            closed: Closed::default(),
            loading: None,
        };
        tokio::spawn(task.run(ordered, answer));
        Clerk::at(orders, answers)
    }

    /// `answer` does it all, without a server.
    pub fn answering(mut answer: impl FnMut(Order) -> Done + Send + 'static) -> Clerk {
        let (orders, mut ordered) = mpsc::channel(1);
        let (answered, answers) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some((number, _, order)) = ordered.recv().await {
                if answered.send((number, Ok(answer(order)))).await.is_err() {
                    return;
                }
            }
        });
        Clerk::at(orders, answers)
    }

    fn at(
        orders: mpsc::Sender<(u64, Owner, Order)>,
        answers: mpsc::Receiver<(u64, Result<Done, Trouble>)>,
    ) -> Clerk {
        Clerk {
            orders,
            answers,
            asked: 0,
            waiting: false,
        }
    }

    pub fn is_free(&self) -> bool {
        !self.waiting
    }

    /// Gives an order; only to a clerk that is free.
    pub fn order(&mut self, owner: Owner, order: Order) {
        assert!(self.is_free());
        self.asked += 1;
        // The channel has room: the last answer was taken.
        self.waiting = self.orders.try_send((self.asked, owner, order)).is_ok();
    }

    /// What became of the order. Cancel-safe.
    pub async fn answer(&mut self) -> Result<Done, Trouble> {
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
                    return Err(Trouble::Passing(ended, None));
                }
            }
        }
    }

    /// Orders and waits, once what is being done is done.
    pub async fn order_now(&mut self, owner: Owner, order: Order) -> Result<Done, Trouble> {
        if self.waiting {
            let _ = self.answer().await;
        }
        self.order(owner, order);
        self.answer().await
    }
}

struct Task {
    info: ConnInfo,
    application: String,
    sources: Vec<Source>,
    client: Option<Client>,
    /// The database may have no character for what letters say.
    ascii: bool,
    closed: Closed,
    /// What was read so far for [`Order::Load`].
    loading: Option<Loading>,
}

impl Task {
    async fn run(
        mut self,
        mut orders: mpsc::Receiver<(u64, Owner, Order)>,
        answers: mpsc::Sender<(u64, Result<Done, Trouble>)>,
    ) {
        let _vital = Vital;
        while let Some((number, owner, mut order)) = orders.recv().await {
            self.loading = None;
            let done = loop {
                let moved = Moved::default();
                let done = tokio::select! {
                    biased;
                    done = self.carry_out(&owner, &mut order, &moved) => Some(done),
                    () = overdue(&moved) => None,
                };
                if moved.bytes() > LARGE {
                    self.client = None;
                }
                match done {
                    Some(Ok(Step::Goes)) => {}
                    Some(done) => break done,
                    None => {
                        break Err(Failure::Passing(anyhow!(
                            "PostgreSQL did not answer within {} s",
                            (TIMEOUT + moved.time()).as_secs()
                        ))
                        .into());
                    }
                }
            };
            let answer = match (done, order) {
                (Ok(Step::Written(durable, fates)), Order::Write(writes)) => {
                    Ok(Done::Written(Written {
                        durable,
                        writes,
                        fates,
                    }))
                }
                (Ok(Step::Written(..) | Step::Goes), _) => {
                    let other = anyhow!("internal error: the reply does not match the request");
                    Err(Trouble::Passing(other, None))
                }
                (Ok(Step::Done(done)), _) => Ok(done),
                (Err(Unable::Fenced), _) => Err(Trouble::Fenced),
                (Err(Unable::Failed(error)), order) => {
                    self.client = None;
                    debug!("dead letters: {error:#}");
                    let writes = match order {
                        Order::Write(writes) => Some(writes),
                        _ => None,
                    };
                    Err(Trouble::Passing(error, writes))
                }
            };
            if answers.send((number, answer)).await.is_err() {
                return;
            }
        }
    }

    async fn carry_out(
        &mut self,
        owner: &Owner,
        order: &mut Order,
        moved: &Moved,
    ) -> Result<Step, Unable> {
        if self.client.as_ref().is_none_or(Client::is_closed) {
            let client = sql::connect(&self.info, &self.application).await?;
            let refused = |error| of_statement(error, "write dead letters", &self.info);
            let timeout = STATEMENT_TIMEOUT.as_millis();
            let limits = format!("{LOCK_TIMEOUT}; SET statement_timeout = {timeout}");
            client.batch_execute(&limits).await.map_err(refused)?;
            let row = client.query_one(ENCODING, &[]).await.map_err(refused)?;
            self.ascii = row.get(0);
            self.client = Some(client);
        }
        let Some(client) = &mut self.client else {
            return Err(Failure::Passing(anyhow!("no connection to PostgreSQL")).into());
        };
        let done = match order {
            Order::Load {
                confirmed,
                repeats_to,
            } => {
                let loading = self.loading.take();
                let mut loading = loading.unwrap_or_else(|| Loading::from(*confirmed, *repeats_to));
                let read = store::load_page(client, owner, &self.sources, &mut loading).await;
                read.map(|()| match loading.is_done() {
                    true => Step::Done(Done::Loaded(Box::new(loading.end()))),
                    false => {
                        self.loading = Some(loading);
                        Step::Goes
                    }
                })
            }
            Order::Write(writes) => store::write(client, owner, writes, self.ascii, moved)
                .await
                .map(|(durable, fates)| Step::Written(durable, fates)),
            Order::Take(take) => store::take(client, owner, take, moved)
                .await
                .map(|taken| Step::Done(Done::Taken(taken))),
            Order::Look(look) => store::look(client, owner, look, &mut self.closed)
                .await
                .map(|looked| Step::Done(Done::Looked(looked))),
            Order::Fetch { ids, max_bytes } => {
                fetch(client, owner, &self.sources, ids, *max_bytes, moved)
                    .await
                    .map(|letters| Step::Done(Done::Fetched(letters)))
            }
            Order::Opened(topic, after) => store::opened(client, owner, topic, *after)
                .await
                .map(|next| Step::Done(Done::Opened(next))),
            Order::Retire(keep, after) => store::retire(client, owner, *keep, *after)
                .await
                .map(|(gone, next)| Step::Done(Done::Retired { gone, next })),
        };
        done.map_err(|refused| match refused {
            Refused::Fenced => Unable::Fenced,
            Refused::Sql(error) => of_statement(error, "write dead letters", &self.info).into(),
        })
    }
}

/// The order takes too long for what it moves, which is known only once it has begun.
async fn overdue(moved: &Moved) {
    let began = Instant::now();
    while let Some(left) = (TIMEOUT + moved.time()).checked_sub(began.elapsed()) {
        sleep(left.max(Duration::from_millis(1))).await;
    }
}

async fn fetch(
    client: &mut Client,
    owner: &Owner,
    sources: &[Source],
    ids: &[i64],
    max_bytes: u64,
    moved: &Moved,
) -> Result<Vec<Letter>, Refused> {
    let letters = store::fetch(client, owner, ids, max_bytes, moved).await?;
    let (resent, mut ready): (Vec<_>, Vec<_>) = letters.into_iter().partition(|l| l.resend);
    let mut bytes: u64 = ready.iter().map(|letter| letter.body.weight()).sum();
    let began = Instant::now();
    for mut letter in resent {
        // Those that are left stay `replaying` and are fetched next. How large an event is, is known once it is here.
        if bytes >= max_bytes || began.elapsed() >= FINDING {
            break;
        }
        find_event(client, sources, &owner.slot, &mut letter, moved).await?;
        bytes += letter.body.weight();
        ready.push(letter);
    }
    Ok(ready)
}

enum Step {
    /// There is more to load.
    Goes,
    Written(Lsn, Vec<Fate>),
    Done(Done),
}

enum Unable {
    Fenced,
    Failed(anyhow::Error),
}

/// Also a missing right passes: nothing is lost while somebody grants it.
impl From<Failure> for Unable {
    fn from(failure: Failure) -> Self {
        Unable::Failed(match failure {
            Failure::Passing(error) => error,
            Failure::Stop(stop) => stop.into(),
        })
    }
}
