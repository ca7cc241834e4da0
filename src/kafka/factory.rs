//! Creates every Kafka client, so that each has a token if the login needs one.

#![expect(unsafe_code)]

use std::{fmt, ops::Deref, sync::Arc};

use rdkafka::{
    ClientConfig, ClientContext,
    admin::AdminClient,
    config::FromClientConfigAndContext,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext, StreamConsumer},
    error::{KafkaError, KafkaResult},
    producer::{BaseProducer, Producer as _, ProducerContext, ThreadedProducer},
    types::RDKafka,
};

use super::{
    bootstrap::LastAddresses,
    tokens::{Subscription, Tokens},
};
use crate::{config::Kafka, net::token::Source};

/// The settings of one kind of client, and the source of its tokens.
#[derive(Clone)]
pub struct Factory {
    pub settings: ClientConfig,
    /// Is shared by the clients of one publisher, or of one process of consumers.
    pub last_addresses: LastAddresses,
    source: Option<Source>,
}

impl Factory {
    pub fn new(settings: ClientConfig, kafka: &Kafka) -> Factory {
        let source = kafka.token.source();
        Factory {
            settings,
            last_addresses: LastAddresses::default(),
            source,
        }
    }

    #[cfg(test)]
    pub fn without_token(settings: ClientConfig) -> Factory {
        Factory::new(settings, &Kafka::default())
    }

    /// Returns the addresses of `kafka.brokers`.
    pub fn configured(&self) -> &str {
        self.settings.get("bootstrap.servers").unwrap_or_default()
    }

    /// Does not wait for a token: the client connects once it has one.
    pub fn create<T, C>(&self, context: C) -> KafkaResult<Client<T>>
    where
        T: FromClientConfigAndContext<C> + Native,
        C: ClientContext,
    {
        let inner: T = self.settings.create_with_context(context)?;
        let extensions = self.settings.get("sasl.oauthbearer.extensions");
        let subscription = self.tokens()?.map(|tokens| {
            // SAFETY: `Client` drops the subscription before the client.
            unsafe { tokens.subscribe(inner.native(), extensions.unwrap_or_default()) }
        });
        Ok(Client {
            _subscription: subscription,
            inner: Arc::new(inner),
        })
    }

    /// Blocks until the source has been tried. A request would otherwise time out without a cause.
    pub fn wait_for_token(&self) -> anyhow::Result<()> {
        self.tokens()?.map_or(Ok(()), |tokens| tokens.wait())
    }

    /// Why there is no valid token.
    pub fn token_outage(&self) -> Option<String> {
        Tokens::outage_of(self.source.as_ref()?)
    }

    fn tokens(&self) -> KafkaResult<Option<Arc<Tokens>>> {
        let tokens = self.source.as_ref().map(Tokens::of).transpose();
        tokens.map_err(|error| KafkaError::ClientCreation(format!("renew tokens: {error}")))
    }
}

impl fmt::Debug for Factory {
    /// Without the settings, which may contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Factory").finish_non_exhaustive()
    }
}

/// A client of rdkafka that receives each new token for as long as it exists.
pub struct Client<T> {
    /// Must be dropped before the client.
    _subscription: Option<Subscription>,
    inner: Arc<T>,
}

impl<T> Client<T> {
    /// For those calls of rdkafka that keep a reference to the client.
    pub fn shared(&self) -> &Arc<T> {
        &self.inner
    }
}

impl<T> Deref for Client<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

/// A kind of client.
///
/// # Safety
///
/// The handle must be valid until the client is dropped, also after a move.
pub unsafe trait Native {
    fn native(&self) -> *mut RDKafka;
}

macro_rules! native {
    ($($client:ident<$context:ident>.$accessor:ident,)*) => {$(
        // SAFETY: librdkafka allocates the handle, and the client destroys it in its `drop`.
        unsafe impl<C: $context + 'static> Native for $client<C> {
            fn native(&self) -> *mut RDKafka {
                self.$accessor().native_ptr()
            }
        }
    )*};
}

native! {
    AdminClient<ClientContext>.inner,
    BaseConsumer<ConsumerContext>.client,
    BaseProducer<ProducerContext>.client,
    StreamConsumer<ConsumerContext>.client,
    ThreadedProducer<ProducerContext>.client,
}
