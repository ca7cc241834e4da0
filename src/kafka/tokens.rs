//! Renews the token of `[kafka.token]` and hands it to all clients of the process.
//!
//! librdkafka's own callback is not used: an admin client never runs it, a consumer only while it is
//! polled, and a slow source would hold up a producer's delivery reports. So one thread fetches
//! the token and sets it in each client.

#![expect(unsafe_code)]

use std::{
    ffi::{CStr, CString, c_char},
    io,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use anyhow::bail;
use jiff::Timestamp;
use rdkafka::{
    bindings::{rd_kafka_oauthbearer_set_token, rd_kafka_oauthbearer_set_token_failure},
    types::{RDKafka, RDKafkaRespErr},
};
use tracing::{debug, info, warn};

use crate::{
    base::backoff::Backoff,
    net::token::{self, Source, Token},
    os::env::Secret,
};

/// A token without an expiry is used for so long while its source fails.
const ASSUMED_LIFETIME: Duration = Duration::from_secs(300);

const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause after a failure.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A process has one source; the tests of this crate have several.
static RUNNING: Mutex<Vec<Arc<Tokens>>> = Mutex::new(Vec::new());

pub struct Tokens {
    source: Source,
    state: Mutex<State>,
    fetched: Condvar,
}

#[derive(Default)]
struct State {
    /// The newest token, with its expiry.
    token: Option<(Secret, Timestamp)>,
    /// Why the last attempt failed.
    failure: Option<String>,
    /// The last failure came without a valid token.
    is_outage_logged: bool,
    clients: Vec<Subscriber>,
}

struct Subscriber {
    client: *mut RDKafka,
    /// SASL extensions: names and values in turn.
    extensions: Vec<CString>,
}

// SAFETY: librdkafka's handles may be used from any thread.
unsafe impl Send for Subscriber {}

/// Ends the renewals for one client when dropped.
pub struct Subscription {
    tokens: Arc<Tokens>,
    /// The address of the client's handle.
    client: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tokens {
    /// The first call for a source starts its thread, which ends with the process.
    pub fn of(source: &Source) -> io::Result<Arc<Tokens>> {
        let mut running = lock(&RUNNING);
        if let Some(tokens) = running.iter().find(|tokens| tokens.source == *source) {
            return Ok(tokens.clone());
        }
        let tokens = Arc::new(Tokens {
            source: source.clone(),
            state: Mutex::default(),
            fetched: Condvar::new(),
        });
        // A read that hangs keeps its thread.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(8)
            .enable_all()
            .build()?;
        let renewed = tokens.clone();
        thread::Builder::new()
            .name("kafka-token".into())
            .spawn(move || runtime.block_on(renewed.renew()))?;
        running.push(tokens.clone());
        Ok(tokens)
    }

    /// Why this source has no valid token, if it is in use.
    pub fn outage_of(source: &Source) -> Option<String> {
        let running = lock(&RUNNING);
        let tokens = running.iter().find(|tokens| tokens.source == *source)?;
        lock(&tokens.state).outage().map(str::to_owned)
    }

    /// `extensions` has the form of `sasl.oauthbearer.extensions`: `name=value,name=value`.
    ///
    /// # Safety
    ///
    /// `client` must stay valid until the subscription is dropped.
    pub unsafe fn subscribe(
        self: Arc<Self>,
        client: *mut RDKafka,
        extensions: &str,
    ) -> Subscription {
        let pairs = extensions.split(',').map(str::trim);
        let extensions = pairs
            .filter(|pair| !pair.is_empty())
            .flat_map(|pair| <[_; 2]>::from(pair.split_once('=').unwrap_or((pair, ""))))
            .map(c_string)
            .collect();
        let subscriber = Subscriber { client, extensions };
        let mut state = lock(&self.state);
        state.update(&subscriber);
        state.clients.push(subscriber);
        drop(state);
        Subscription {
            tokens: self,
            client: client.addr(),
        }
    }

    /// Blocks until there is a valid token, or a cause for its absence.
    pub fn wait(&self) -> anyhow::Result<()> {
        let is_open = |state: &mut State| state.valid().is_none() && state.failure.is_none();
        let limit = token::TIMEOUT * 2;
        let waited = (self.fetched).wait_timeout_while(lock(&self.state), limit, is_open);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.valid().is_none() {
            bail!("{}", state.outage().unwrap_or("kafka.token: no token yet"));
        }
        Ok(())
    }

    async fn renew(&self) {
        let mut retries = Backoff::new(MIN_PAUSE, MAX_RETRY_PAUSE);
        loop {
            let fetched = self.source.fetch().await;
            let pause = match &fetched {
                Ok(token) => {
                    retries.reset();
                    renewal_pause(&self.source, token, Timestamp::now())
                }
                Err(_) => retries.longest(),
            };
            lock(&self.state).record(fetched);
            self.fetched.notify_all();
            tokio::time::sleep(pause).await;
        }
    }
}

/// Half of the token's remaining time, which leaves the other half for retries. The upper limits
/// let a corrected source replace a token that the brokers refuse.
fn renewal_pause(source: &Source, token: &Token, now: Timestamp) -> Duration {
    let longest = Duration::from_secs(match (source, token.expires) {
        (Source::File(_), _) => 5,
        (_, None) => 60,
        (_, Some(_)) => 300,
    });
    let left = |at: Timestamp| Duration::try_from(at.duration_since(now)).unwrap_or_default();
    let half = token.expires.map_or(longest, |at| left(at) / 2);
    half.clamp(MIN_PAUSE, longest)
}

impl State {
    fn valid(&self) -> Option<&(Secret, Timestamp)> {
        let token = self.token.as_ref();
        token.filter(|(_, expires)| *expires > Timestamp::now())
    }

    fn outage(&self) -> Option<&str> {
        self.failure.as_deref().filter(|_| self.valid().is_none())
    }

    fn record(&mut self, fetched: anyhow::Result<Token>) {
        match fetched {
            Ok(Token { text, expires }) => {
                let expires = expires.unwrap_or_else(|| Timestamp::now() + ASSUMED_LIFETIME);
                if self.token.as_ref().is_none_or(|(old, _)| *old != text) {
                    debug!(%expires, "new token for kafka");
                }
                self.token = Some((text, expires));
                if self.failure.take().is_some() {
                    info!("kafka.token supplies tokens again");
                }
            }
            Err(error) => {
                let failure = format!("{error:#}");
                let is_outage = self.valid().is_none();
                let was_outage = std::mem::replace(&mut self.is_outage_logged, is_outage);
                if self.failure.as_ref() != Some(&failure) || is_outage && !was_outage {
                    match self.valid() {
                        Some((_, expires)) => {
                            warn!(
                                "{failure}; retrying, and using the last token until {expires:.0}"
                            );
                        }
                        None => warn!("{failure}; no valid token, retrying"),
                    }
                }
                self.failure = Some(failure);
            }
        }
        for subscriber in &self.clients {
            self.update(subscriber);
        }
    }

    fn update(&self, subscriber: &Subscriber) {
        match (self.valid(), &self.failure) {
            (Some((text, expires)), _) => subscriber.set_token(text, *expires),
            (None, Some(failure)) => subscriber.set_failure(&c_string(failure)),
            (None, None) => {}
        }
    }
}

impl Subscriber {
    fn set_token(&self, text: &Secret, expires: Timestamp) {
        let text = c_string(text.reveal());
        let mut extensions: Vec<_> = self.extensions.iter().map(|part| part.as_ptr()).collect();
        let mut error = [0 as c_char; 256];
        // SAFETY: the client is valid while it is subscribed, and copies all strings.
        let code = unsafe {
            rd_kafka_oauthbearer_set_token(
                self.client,
                text.as_ptr(),
                expires.as_millisecond(),
                // The broker takes the principal from the token.
                c"walpost".as_ptr(),
                extensions.as_mut_ptr(),
                extensions.len(),
                error.as_mut_ptr(),
                error.len(),
            )
        };
        if code != RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR {
            // SAFETY: librdkafka ends the text with a zero byte.
            self.set_failure(unsafe { CStr::from_ptr(error.as_ptr()) });
        }
    }

    /// The client reports it as an error of authentication, once for each text.
    fn set_failure(&self, text: &CStr) {
        // SAFETY: the client is valid while it is subscribed, and copies the text.
        unsafe { rd_kafka_oauthbearer_set_token_failure(self.client, text.as_ptr()) };
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let clients = &mut lock(&self.tokens.state).clients;
        clients.retain(|subscriber| subscriber.client.addr() != self.client);
    }
}

fn c_string(text: &str) -> CString {
    CString::new(text.replace('\0', "")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn token(expires: Option<Timestamp>) -> Token {
        let text = Secret::new("t");
        Token { text, expires }
    }

    #[test]
    fn a_token_is_renewed_after_half_of_its_time() {
        let (file, other) = (Source::File("t".into()), Source::AwsMsk(String::new()));
        for (source, lifetime, pause) in [
            (&other, Some(20), 10),
            (&other, Some(86_400), 300),
            (&other, Some(-1), 1),
            (&other, None, 60),
            (&file, Some(4), 2),
            (&file, None, 5),
        ] {
            let token = token(lifetime.map(|s| Timestamp::from_second(s).unwrap()));
            let found = renewal_pause(source, &token, Timestamp::UNIX_EPOCH);
            assert_eq!(found, Duration::from_secs(pause), "{lifetime:?}");
        }
    }

    #[test]
    fn a_failure_is_an_outage_only_without_a_valid_token() {
        let mut state = State::default();
        for (expires, outage) in [(None, None), (Some(Timestamp::UNIX_EPOCH), Some("down"))] {
            state.record(Ok(token(expires)));
            assert_eq!(state.outage(), None);
            state.record(Err(anyhow!("down")));
            assert_eq!(state.outage(), outage);
        }
    }
}
