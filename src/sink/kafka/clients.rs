//! The clients of Kafka that a publisher has, made off the loop: creating one is quick, ending one is not.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use rdkafka::{
    ClientConfig, admin::AdminClient, client::DefaultClientContext, producer::Producer as _,
};
use tokio::task::{JoinSet, spawn_blocking};

use super::{candidates, context::Context, deliveries::Deliveries, producer::Producer};
use crate::{
    config::{Config, kafka::read_property_files},
    core::sink::kafka::{CandidateOrder, KafkaEvent, ProducerRole, pool::Pool},
    kafka::{Client, Factory, Files, LastAddresses, no_producer, settings},
    os::shutdown::Vital,
};

/// Time between two looks at the files of a client that was locked out.
const LOOK: Duration = Duration::from_secs(1);

/// All that a client is made from; files are read again for each.
#[derive(Clone)]
pub struct Recipe {
    config: Arc<Config>,
    properties: Vec<(String, String)>,
    deliveries: Arc<Deliveries>,
    last_addresses: LastAddresses,
}

pub struct Clients {
    recipe: Recipe,
    /// Each task returns a producer, or why there is none.
    making: JoinSet<KafkaEvent<Pool<Producer>>>,
    files: Files,
    /// Since the files were last read.
    locked_out: bool,
    /// When the files were last looked at.
    looked: Instant,
}

impl Clients {
    /// `properties` are the user's, checked.
    pub fn new(
        config: Arc<Config>,
        properties: &[(String, String)],
        deliveries: Arc<Deliveries>,
    ) -> Self {
        let properties = properties.to_vec();
        let files = Files::of(&config.kafka);
        Clients {
            recipe: Recipe {
                config,
                properties,
                deliveries,
                last_addresses: LastAddresses::default(),
            },
            making: JoinSet::new(),
            files,
            locked_out: false,
            looked: Instant::now(),
        }
    }

    /// Makes a pool of one producer here and now.
    pub fn make(&self, source: ProducerRole) -> anyhow::Result<Pool<Producer>> {
        self.recipe.make(source, None)
    }

    /// Makes one in the background, after a pause; [`Clients::made`] gives it. `batch_size`
    /// replaces the configured one, in bytes.
    pub fn start(&mut self, source: ProducerRole, after: Duration, batch_size: Option<u32>) {
        let recipe = self.recipe.clone();
        self.making.spawn(async move {
            let _vital = Vital;
            tokio::time::sleep(after).await;
            let made = spawn_blocking(move || recipe.make(source, batch_size)).await;
            let made = made.unwrap_or_else(|error| Err(error.into()));
            KafkaEvent::Producer(source, Box::new(made))
        });
    }

    /// Makes a pool in the background, and proves it. It will send to `topics`.
    pub fn start_candidates(&mut self, order: CandidateOrder, topics: Vec<String>) {
        let recipe = self.recipe.clone();
        self.making.spawn_blocking(move || {
            let _vital = Vital;
            KafkaEvent::Candidates(Box::new(recipe.make_candidates(&order, &topics)))
        });
    }

    pub fn promote(&mut self, pool: Pool<Producer>) {
        for member in pool.members() {
            member.client().context().errors().promote();
        }
        let made = KafkaEvent::Producer(ProducerRole::Main, Box::new(Ok(pool)));
        self.making.spawn(std::future::ready(made));
    }

    /// The next producer that was made; cancel-safe.
    pub async fn made(&mut self) -> KafkaEvent<Pool<Producer>> {
        match self.making.join_next().await {
            Some(Ok(made)) => made,
            // A task that panics ends the process.
            Some(Err(_)) | None => std::future::pending().await,
        }
    }

    /// Makes a client for administrative requests.
    pub fn admin(
        &self,
    ) -> impl FnOnce() -> anyhow::Result<Client<AdminClient<DefaultClientContext>>> + Send + use<>
    {
        let recipe = self.recipe.clone();
        move || recipe.admin()
    }

    pub fn recipe(&self) -> Recipe {
        self.recipe.clone()
    }

    /// What a client that only logs in is made of, read again for each.
    pub fn contact_settings(&self) -> impl Fn() -> anyhow::Result<Factory> + Send + Sync + use<> {
        let mut recipe = self.recipe.clone();
        // That client may stay with a former cluster, whose addresses the producers must not get.
        recipe.last_addresses = LastAddresses::default();
        move || {
            let (properties, client_id) = (recipe.properties()?, recipe.client_id());
            let mut settings = settings::probe_producer(recipe.brokers(), &properties, &client_id);
            // It needs no producer id.
            settings.set("enable.idempotence", "false");
            Ok(recipe.factory(settings))
        }
    }

    /// What a producer of copies of dead letters is made of, read again for each.
    pub fn copy_settings(
        &self,
        kibibytes: u32,
    ) -> impl Fn() -> anyhow::Result<Factory> + Send + Sync + use<> {
        let recipe = self.recipe.clone();
        move || {
            let (properties, client_id) = (recipe.properties()?, recipe.client_id());
            let brokers = recipe.brokers();
            let settings = settings::copy_producer(brokers, &properties, &client_id, kibibytes);
            Ok(recipe.factory(settings))
        }
    }

    /// A broker refused a client, or none can be reached.
    pub fn locked_out(&mut self) {
        self.locked_out = true;
    }

    /// Whether clients were locked out and new ones would read other files. Looks at the files once a
    /// second: librdkafka tells of the same refusal only now and then.
    pub fn could_log_in(&mut self) -> bool {
        if !self.locked_out || self.looked.elapsed() < LOOK {
            return false;
        }
        self.looked = Instant::now();
        let changed = self.files.changed();
        self.locked_out = !changed;
        changed
    }
}

impl Recipe {
    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn admin(&self) -> anyhow::Result<Client<AdminClient<DefaultClientContext>>> {
        let settings = settings::reader(self.brokers(), &self.properties()?, &self.client_id());
        let admin = self.factory(settings).create(DefaultClientContext);
        admin.map_err(no_producer)
    }

    /// Makes a main producer with this transactional id. It has fenced no other one yet.
    pub fn transactional(&self, id: &str, batch_size: Option<u32>) -> anyhow::Result<Producer> {
        let mut settings = self.settings(ProducerRole::Main, batch_size)?;
        settings::make_transactional(&mut settings, id);
        Producer::new(
            &self.factory(settings),
            ProducerRole::Main,
            &self.deliveries,
        )
        .map_err(no_producer)
    }

    pub fn transaction_timeout(&self) -> anyhow::Result<Duration> {
        let settings = self.settings(ProducerRole::Main, None)?;
        Ok(settings::transaction_timeout(&settings))
    }

    fn properties(&self) -> anyhow::Result<Vec<(String, String)>> {
        let mut properties = self.properties.clone();
        properties.extend(read_property_files(&self.config.kafka)?);
        Ok(properties)
    }

    fn factory(&self, settings: ClientConfig) -> Factory {
        let mut factory = Factory::new(settings, &self.config.kafka);
        factory.last_addresses = self.last_addresses.clone();
        factory
    }

    fn brokers(&self) -> &str {
        &self.config.kafka.brokers
    }

    pub fn client_id(&self) -> String {
        format!("walpost-{}", self.config.postgres.slot)
    }

    fn settings(
        &self,
        source: ProducerRole,
        batch_size: Option<u32>,
    ) -> anyhow::Result<ClientConfig> {
        let (brokers, client_id) = (self.brokers(), self.client_id());
        let mut properties = self.properties()?;
        if let Some(size) = batch_size {
            properties.push(("batch.size".into(), size.to_string()));
        }
        let delivery = &self.config.delivery;
        Ok(match source {
            ProducerRole::Main => {
                settings::main_producer(brokers, &properties, delivery, &client_id)
            }
            ProducerRole::Probe => settings::probe_producer(brokers, &properties, &client_id),
        })
    }

    fn make(
        &self,
        source: ProducerRole,
        batch_size: Option<u32>,
    ) -> anyhow::Result<Pool<Producer>> {
        let factory = self.factory(self.settings(source, batch_size)?);
        let producer = Producer::new(&factory, source, &self.deliveries).map_err(no_producer)?;
        Ok(Pool::new(vec![producer]))
    }

    fn make_candidates(
        &self,
        order: &CandidateOrder,
        topics: &[String],
    ) -> anyhow::Result<Pool<Producer>> {
        let factory = self.factory(self.settings(ProducerRole::Main, order.batch_size)?);
        let make =
            |_| Producer::with_context(&factory, Context::of_candidate(self.deliveries.clone()));
        let members = (0..order.pool_size)
            .map(make)
            .collect::<Result<Vec<_>, _>>();
        let members = members.map_err(no_producer)?;
        candidates::prove(&members, &order.partitions)?;
        if let Some(proved) = order.partitions.first().filter(|_| topics.len() > 1) {
            candidates::look_up_leaders(&members, proved, topics);
        }
        Ok(Pool::new(members))
    }
}

/// Ends a producer in the background: it waits for its threads.
pub fn discard(producer: Pool<Producer>) {
    spawn_blocking(move || drop(producer));
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn clients_are_made_anew_once_for_each_change_of_their_files_after_a_refusal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut config = Config::default();
        let name = "sasl.password".to_owned();
        let path = file.path().to_owned();
        config.kafka.property_files.insert(name, path);
        let mut clients = Clients::new(Arc::new(config), &[], Arc::default());
        let mut could_log_in = |refused: bool| {
            if refused {
                clients.locked_out();
            }
            clients.looked = Instant::now().checked_sub(LOOK).unwrap();
            clients.could_log_in()
        };
        assert!(!could_log_in(true) && !could_log_in(true));
        fs::write(file.path(), "new").unwrap();
        assert!(could_log_in(false) && !could_log_in(true));
        fs::write(file.path(), "newer").unwrap();
        assert!(could_log_in(false));
        fs::write(file.path(), "newest").unwrap();
        assert!(!could_log_in(false), "the present clients may work");
    }
}
