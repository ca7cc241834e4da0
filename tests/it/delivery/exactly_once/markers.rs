//! Kafka 4.3 and 4.4 drop the marker of a partition that has no leader. Nothing is confirmed that no reader can see.

use std::collections::HashSet;

use super::{DOUBT, client, expect_next, once, read_through, wait_for_reason};
use crate::harness::{
    Run, Scene, Walpost,
    kafka_server::KafkaServer,
    postgres::Server,
    proxy::{Proxy, Side},
    until,
};

/// How a request EndTxn begins: its API key and version.
const END_TXN: &str = "\0\x1a\0\x01";

/// The coordinator is on the first broker, which each publisher reaches by a proxy of its own.
fn two_brokers(publishers: usize) -> (KafkaServer, KafkaServer, Vec<Proxy>) {
    let (first, proxies) = KafkaServer::proxied(publishers);
    let second = first.second(publishers);
    first.coordinate_at(&[1]);
    (first, second, proxies)
}

/// A publisher that has published one event, and has the topics that `away` names on the second broker.
struct Site<'a> {
    run: Run,
    walpost: Walpost,
    scene: Scene,
    proxy: &'a Proxy,
    ids: Vec<String>,
}

impl<'a> Site<'a> {
    fn new(first: &KafkaServer, proxy: &'a Proxy, away: &str) -> Self {
        let mut scene = Scene::on(Server::shared(), first.kafka.clone());
        scene.brokers = proxy.address();
        for kind in ["order", "receipts"] {
            scene.create_topic_at(kind, &[&[if away.contains(kind) { 2 } else { 1 }]], &[]);
        }
        let mut walpost = once(&scene);
        let receipts = scene.topic("receipts");
        walpost.set("delivery.receipts_topic", receipts).init();
        let run = walpost.start();
        let mut ids = Vec::new();
        expect_next(&scene, &mut ids);
        scene.wait_confirmed(60);
        Site {
            run,
            walpost,
            scene,
            proxy,
            ids,
        }
    }

    /// Has an event and its receipt acknowledged, and keeps the request to commit from the coordinator.
    fn hold_commit(&mut self) {
        self.proxy.trap_one(END_TXN, Side::Before);
        self.ids.extend(self.scene.insert("k", 1));
        until("the commit is requested", 60, || {
            self.proxy.is_sprung().then_some(())
        });
    }

    /// The client sends the request again.
    fn release_commit(&self) {
        self.proxy.reset_swallowed();
    }

    /// The slot must stand before the newest event, which the scene has observed.
    fn expect_unconfirmed(&self) {
        let held = self.ids.last().expect("an event");
        assert!(self.scene.confirmed() <= self.scene.positions()[held].commit);
    }

    fn restart(&mut self) {
        self.run.kill();
        self.run = self.walpost.start();
    }

    /// Adds an event. All must then have arrived in their order, perhaps twice, and a warning must have these words.
    fn expect_all(&mut self, words: &str) {
        self.ids.extend(self.scene.insert("k", 1));
        let mut arrived = read_through(&self.scene, "order", &self.ids);
        let mut seen = HashSet::new();
        arrived.retain(|id| seen.insert(id.clone()));
        assert_eq!(arrived, self.ids);
        self.scene.wait_confirmed(60);
        let is_announced = |line: &str| line.contains(DOUBT) && line.contains(words);
        let log = self.run.log();
        assert!(log.lines().any(is_announced), "{log}");
    }
}

#[test]
#[ignore = "starts two brokers, and one of them twice"]
fn a_dropped_marker_loses_no_event_stops_no_start_and_hides_no_repeat() {
    let (first, mut second, proxies) = two_brokers(3);
    let mut events = Site::new(&first, &proxies[0], "order");
    let mut receipts = Site::new(&first, &proxies[1], "receipts");
    let mut aborted = Site::new(&first, &proxies[2], "order");
    events.scene.observe();
    for site in [&mut events, &mut receipts, &mut aborted] {
        site.hold_commit();
    }
    second.stop();
    aborted.restart();
    for site in [&mut events, &mut receipts] {
        site.release_commit();
    }
    for site in [&mut events, &mut receipts] {
        wait_for_reason(&site.walpost, "has no leader");
        site.run.kill();
    }
    events.expect_unconfirmed();
    aborted.run.wait_says("receipts read", 60);

    second.restart();
    events.restart();
    receipts.restart();
    events.expect_all("does not show the last commit");
    receipts.expect_all("hides the newest receipts");
    aborted.expect_all("missed the abort");
}

#[test]
#[ignore = "starts two brokers, and waits 105 s for a marker"]
fn a_dropped_marker_is_found_behind_another_open_transaction_with_and_without_a_restart() {
    let (first, mut second, proxies) = two_brokers(3);
    let mut plain = Site::new(&first, &proxies[0], "order");
    let mut hidden = Site::new(&first, &proxies[1], "order");
    let mut restarted = Site::new(&first, &proxies[2], "order");
    let _strangers = [&hidden, &restarted].map(|site| {
        let stranger = client::patient_producer(&first.kafka.brokers, &site.scene.tag);
        client::begin_with(&stranger, &site.scene.topic("order"), "open");
        stranger
    });
    for site in [&mut plain, &mut hidden, &mut restarted] {
        site.hold_commit();
    }
    second.stop();
    for site in [&plain, &hidden, &restarted] {
        site.release_commit();
        wait_for_reason(&site.walpost, "has no leader");
    }
    restarted.run.kill();

    second.restart();
    restarted.restart();
    for site in [&mut plain, &mut hidden, &mut restarted] {
        site.run.wait_says("because a partition does not show", 180);
        // This aborts the other producer's transaction.
        client::producer(&first.kafka.brokers, &site.scene.tag);
        site.expect_all("does not show the last commit");
    }
}

/// The client library reports a leader that times out with a negative offset, and without an error.
#[test]
#[ignore = "starts two brokers"]
fn a_silent_leader_confirms_nothing() {
    let (first, mut second, proxies) = two_brokers(1);
    let mut site = Site::new(&first, &proxies[0], "order");
    site.scene.observe();
    site.hold_commit();
    second.freeze();
    site.release_commit();
    wait_for_reason(
        &site.walpost,
        "a transaction is not committed yet: partition 0",
    );
    site.expect_unconfirmed();
    second.thaw();
    site.ids.extend(site.scene.insert("k", 1));
    read_through(&site.scene, "order", &site.ids);
    site.scene.wait_confirmed(60);
}

#[test]
#[ignore = "starts two brokers, and runs Kafka's tool"]
fn the_printed_command_ends_a_transaction_of_an_earlier_id() {
    let (first, mut second, proxies) = two_brokers(2);
    let mut sites = [
        Site::new(&first, &proxies[0], "order"),
        Site::new(&first, &proxies[1], "order, receipts"),
    ];
    sites.iter_mut().for_each(Site::hold_commit);
    second.stop();
    sites.iter().for_each(Site::release_commit);
    for site in &mut sites {
        wait_for_reason(&site.walpost, "has no leader");
        site.run.kill();
    }
    second.restart();
    for site in &mut sites {
        site.walpost.set("delivery.transactional_id", "new.{slot}");
        site.restart();
        // The next process finds the open transactions only in the receipts of this one.
        site.scene.wait_confirmed(60);
        site.restart();
    }
    for (site, open) in sites.iter_mut().zip([1, 2]) {
        let commands = until("the log names each open partition", 60, || {
            let log = site.run.log();
            let is_command = |part: &&str| part.starts_with("kafka-transactions.sh");
            let commands: HashSet<_> = log
                .split('`')
                .filter(is_command)
                .map(str::to_owned)
                .collect();
            (commands.len() == open).then_some(commands)
        });
        site.run.stop(0);
        for command in commands {
            let folder = tempfile::tempdir().expect("a folder");
            site.scene.kafka.run_tool(folder.path(), &command);
        }
        site.restart();
        site.ids.extend(site.scene.insert("k", 1));
        read_through(&site.scene, "order", &site.ids);
        assert!(!site.run.says(DOUBT));
    }
}
