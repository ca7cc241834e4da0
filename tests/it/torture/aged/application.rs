//! The application of `scripts/torture --aged`. It follows the primary, and never pauses.

use std::time::Duration;

use tokio::{task::JoinHandle, time::sleep};
use tokio_postgres::{Config, Error};

use crate::harness::{
    Dice, Scene,
    load::{Kind, Load, Plan},
    runtime,
    sql::connect,
};

/// Each transaction of a worker takes this long, and the next one begins at once.
pub const LONG_TRANSACTION: Duration = Duration::from_secs(25);

pub struct Application {
    load: Load,
    workers: Vec<JoinHandle<()>>,
}

impl Application {
    pub fn start(scene: &Scene, has_workers: bool, dice: &mut Dice) -> Application {
        scene
            .sql
            .run("CREATE TABLE orders (id bigint); CREATE TABLE batches (at timestamptz)");
        // About 100 events a second.
        let plan = Plan {
            keys: 24,
            pause: 120,
            kinds: &[Kind::Plain, Kind::Plain, Kind::Multi],
            seed: Some(dice.next()),
            ..Plan::default()
        };
        let load = Load::start(scene, &plan);
        let batch = "INSERT INTO batches VALUES (now())";
        // This event's number is far below the others when it commits. It has no key, because a key's lock would hold others up.
        let event = "INSERT INTO public.outbox (aggregate_type, event_type, payload) VALUES ('order', 'T', '{}')";
        let login = scene.server.superuser(&scene.tag);
        let workers = [(batch, Duration::ZERO), (event, LONG_TRANSACTION / 2)]
            .into_iter()
            .filter(|_| has_workers)
            .map(|(statement, lead)| runtime().spawn(work(login.clone(), statement, lead)));
        Application {
            load,
            workers: workers.collect(),
        }
    }

    pub fn stop(self) {
        for worker in self.workers {
            worker.abort();
        }
        self.load.stop();
    }
}

/// The first transaction on each server is shorter by `lead`, so that the two workers never commit together.
async fn work(login: Config, statement: &'static str, lead: Duration) {
    loop {
        let _: Result<(), Error> = async {
            let client = connect(&login).await?;
            let mut time = LONG_TRANSACTION - lead;
            loop {
                let seconds = time.as_secs_f64();
                let transaction = format!("BEGIN; {statement}; SELECT pg_sleep({seconds}); COMMIT");
                client.batch_execute(&transaction).await?;
                time = LONG_TRANSACTION;
            }
        }
        .await;
        sleep(Duration::from_millis(100)).await;
    }
}

/// Writes to a table that is not published, and then changes its rows in the catalogue.
pub fn migrate(scene: &Scene, number: u64, dice: &mut Dice) {
    scene.sql.run("INSERT INTO orders VALUES (1)");
    let more = [
        "TRUNCATE orders",
        "CREATE INDEX ON orders (id)",
        "ALTER TABLE orders ALTER id TYPE numeric USING id + 1",
    ];
    scene.sql.run(&format!(
        "ALTER TABLE orders ADD COLUMN note_{number} text; {}",
        dice.pick(&more)
    ));
}

/// Leaves the outbox to autovacuum, because its indexes may take minutes.
pub fn vacuum(scene: &Scene) {
    scene
        .sql
        .run("VACUUM orders, batches, pg_class, pg_attribute, pg_type, pg_index");
}
