//! The SQL connections that serve HTTP requests about dead letters. They are not the publisher's, so an
//! operator can act while it stalls.
//!
//! There are at most two: one for operators and one for clients without the token, who therefore never
//! delay an operator. Each is opened when needed, and closed after a while without use.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    task::AbortHandle,
    time::sleep,
};
use tokio_postgres::{Client, error::SqlState};

use crate::{
    config::Config,
    dead_letters::operator::{Counted, DeadLetterOwner, Operator, count, prepare, trouble},
    postgres::client::{conninfo::ConnInfo, error::explain, settings, sql},
};

/// An idle connection is kept for so long.
const IDLE: Duration = Duration::from_secs(30);

pub struct OperatorSession {
    info: ConnInfo,
    owner: DeadLetterOwner,
    /// Tables whose dead letters hold their keys.
    holding: Vec<String>,
    operators: ConnectionCache,
    /// Requests without a token wait for each other and never delay an operator.
    others: ConnectionCache,
}

type ConnectionCache = Arc<Mutex<Option<CachedConnection>>>;

struct CachedConnection {
    client: Client,
    /// Its place in `postgres.url`.
    host: Option<usize>,
    /// Closes it unless it is used before.
    closing: AbortHandle,
}

/// The connection, for one request. Unless it is given back it is closed: a request that was given
/// up leaves it in the middle of something.
struct BorrowedConnection {
    client: Client,
    host: Option<usize>,
    place: OwnedMutexGuard<Option<CachedConnection>>,
    kept: ConnectionCache,
}

impl OperatorSession {
    pub fn new(info: ConnInfo, slot: String, holding: Vec<String>) -> OperatorSession {
        OperatorSession {
            info,
            owner: DeadLetterOwner::Slot(slot),
            holding,
            operators: Arc::default(),
            others: Arc::default(),
        }
    }

    pub fn of_consumer(info: ConnInfo, name: String) -> OperatorSession {
        OperatorSession {
            owner: DeadLetterOwner::Consumer(name),
            ..OperatorSession::new(info, String::new(), Vec::new())
        }
    }

    /// Does the work of one request on the connection for its kind of client.
    pub async fn run<T>(
        &self,
        config: &Config,
        is_operator: bool,
        work: impl for<'a> FnOnce(Operator<'a>) -> BoxFuture<'a, anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let session = self.session(is_operator).await?;
        let operator = Operator {
            client: &session.client,
            info: &self.info,
            config,
            owner: &self.owner,
        };
        let result = work(operator).await.map_err(|it| operator.explain(it))?;
        session.give_back();
        Ok(result)
    }

    /// Waits for its turn. The caller limits the time.
    async fn session(&self, is_operator: bool) -> anyhow::Result<BorrowedConnection> {
        let place_of = match is_operator {
            true => &self.operators,
            false => &self.others,
        };
        let mut place = place_of.clone().lock_owned().await;
        let kept = place.take().inspect(|kept| kept.closing.abort());
        let (client, host) = match kept {
            Some(it) if !it.client.is_closed() && !self.info.prefers_other_than(it.host) => {
                (it.client, it.host)
            }
            _ => (self.open().await?, self.info.last_login()),
        };
        Ok(BorrowedConnection {
            client,
            host,
            place,
            kept: place_of.clone(),
        })
    }

    async fn open(&self) -> anyhow::Result<Client> {
        let client = sql::connect(&self.info, "walpost:http").await?;
        prepare(&client, &self.info, self.owner.name()).await?;
        let limited = client.batch_execute(settings::HTTP).await;
        limited.map_err(explain)?;
        Ok(client)
    }

    /// The slot's dead letters by status; `None` without the right to look, and where it takes longer than `within`: then the
    /// server ends it, as it would go on with a statement that only we gave up.
    pub async fn count(
        &self,
        within: Duration,
        with_closed: bool,
    ) -> anyhow::Result<Option<Counted>> {
        let session = self.session(false).await?;
        let client = &session.client;
        let limit = settings::statement_timeout(within);
        let (_, counted, unlimited) = tokio::join!(
            biased;
            client.batch_execute(&limit),
            count(client, self.owner.name(), &self.holding, with_closed),
            client.batch_execute(settings::HTTP),
        );
        unlimited.map_err(explain)?;
        let counted = match counted {
            Err(error) if error.code() == Some(&SqlState::QUERY_CANCELED) => None,
            counted => counted.map_err(|error| trouble(error, &self.info))?,
        };
        session.give_back();
        Ok(counted)
    }

    pub fn info(&self) -> &ConnInfo {
        &self.info
    }

    pub fn owner(&self) -> &DeadLetterOwner {
        &self.owner
    }
}

impl BorrowedConnection {
    fn give_back(self) {
        let BorrowedConnection {
            client,
            host,
            mut place,
            kept,
        } = self;
        let closing = tokio::spawn(async move {
            sleep(IDLE).await;
            kept.lock().await.take();
        })
        .abort_handle();
        *place = Some(CachedConnection {
            client,
            host,
            closing,
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, time::timeout};

    use super::*;
    use crate::{
        config,
        os::env::{Env, Secret},
    };

    #[tokio::test]
    async fn who_has_no_token_keeps_no_operator_waiting() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = silent.local_addr().unwrap().port();
        let url = format!("postgres://nobody@127.0.0.1:{port}/none");
        let postgres = config::Postgres {
            url: Some(Secret::new(url)),
            ..config::Postgres::default()
        };
        let info = ConnInfo::resolve(&postgres, &Env::default()).unwrap();
        let operator = Arc::new(OperatorSession::new(info, "s".into(), Vec::new()));
        let mut open = Vec::new();
        for is_operator in [false, true] {
            let operator = operator.clone();
            tokio::spawn(async move { operator.session(is_operator).await.map(drop) });
            let arrives = timeout(Duration::from_secs(5), silent.accept()).await;
            open.push(arrives.expect("it waits for the other one").unwrap());
        }
    }
}
