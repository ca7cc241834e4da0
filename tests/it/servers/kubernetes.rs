//! The Helm chart in a real control plane. `scripts/trials/kubernetes` installs the programs and runs this.

mod control_plane;
mod kubelet;

use std::fs;

use serde_json::{Value, json};

use self::{
    control_plane::{Client, ControlPlane},
    kubelet::Kubelet,
};
use crate::harness::{
    Scene,
    load::{Kind, Load, Plan},
    services::root,
    until,
};

const FUNCTION: &str = "CREATE TABLE public.effect (event text);
    CREATE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE sql AS 'INSERT INTO public.effect VALUES ((e).id)'";

/// An entry of the chart's values, whose password is a file of Secret `database`.
fn entry(name: &str, scene: &Scene, postgres: &str, rest: &str) -> Value {
    let ((host, port), role) = (scene.server.address(), scene.server.publisher_name());
    let (tag, brokers) = (&scene.tag, &scene.brokers);
    let config = format!(
        "[postgres]\nurl = 'postgres://{role}@{host}:{port}/{tag}'\npassword_file = '/run/secrets/database/password'\n{postgres}\n\
         [kafka]\nbrokers = '{brokers}'\n{rest}"
    );
    json!({"name": name, "config": config})
}

fn publisher(name: &str, scene: &Scene) -> Value {
    let (slot, topic) = (&scene.tag, scene.topic("{aggregate_type}"));
    let outbox = format!("[[outbox]]\ntable = 'public.outbox'\ntopic = '{topic}'");
    entry(name, scene, &format!("slot = '{slot}'"), &outbox)
}

/// Makes what a cluster has before the chart: a Secret, the strictest Pod Security, and the kinds of the Prometheus Operator.
fn prepare(client: &Client, password: &str) {
    let labels = json!({"pod-security.kubernetes.io/enforce": "restricted", "pod-security.kubernetes.io/warn": "restricted"});
    client.apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default", "labels": labels}}));
    client.apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "database"}, "stringData": {"password": password}}));
    for kind in ["PodMonitor", "PrometheusRule"] {
        let plural = format!("{}s", kind.to_lowercase());
        let any = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        client.apply(&json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.monitoring.coreos.com")},
            "spec": {
                "group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": any}],
            },
        }));
    }
    client.run(
        "kubectl",
        &["wait", "crd", "--all", "--for=condition=Established"],
    );
}

fn install(client: &Client, values: &Value) {
    fs::write(client.folder.join("values.json"), values.to_string()).expect("write the values");
    let chart = root().join("docker/helm/walpost");
    let chart = chart.to_str().expect("a path");
    client.run(
        "helm",
        &["upgrade", "--install", "shop", chart, "-f", "values.json"],
    );
}

/// Waits until every Job has succeeded and the Deployments have only their newest pods, all ready.
fn settled(client: &Client) {
    client.run(
        "kubectl",
        &[
            "wait",
            "job",
            "--all",
            "--for=condition=Complete",
            "--timeout=3m",
        ],
    );
    client.run(
        "kubectl",
        &["rollout", "status", "deployment", "--timeout=5m"],
    );
    until("the old pods have ended", 60, || {
        let pods = client.get("pods")?;
        let mut pods = pods["items"].as_array()?.iter();
        pods.all(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .then_some(())
    });
}

/// Runs a publisher's CronJob once.
fn run_scheduled_audit(client: &Client) {
    for line in [
        "create job --from=cronjob/walpost-shop-orders-audit audit-now",
        "wait job/audit-now --for=condition=Complete --timeout=2m",
    ] {
        client.run("kubectl", &line.split(' ').collect::<Vec<_>>());
    }
}

/// The longest time between two records, by the broker's clock, in milliseconds.
fn longest_pause(scene: &Scene) -> i64 {
    let records = scene.records();
    let mut times: Vec<_> = records
        .iter()
        .filter_map(|record| record.timestamp)
        .collect();
    times.sort_unstable();
    let pauses = times.windows(2).map(|pair| pair[1] - pair[0]);
    pauses.max().expect("two records")
}

#[test]
#[ignore = "needs the programs that scripts/trials/kubernetes installs"]
fn rollouts_lose_nothing_and_pause_briefly() {
    let plane = ControlPlane::start();
    let client = &plane.client;
    let (orders, billing, stock) = (Scene::new(), Scene::new(), Scene::new());
    for scene in [&orders, &billing] {
        scene.create_topic("order", 2, &[("message.timestamp.type", "LogAppendTime")]);
    }
    prepare(client, &orders.server.publisher_password());
    let kubelet = Kubelet::start(client.clone());
    let consumer = format!(
        "[[consumer]]\nname = '{}'\ntopic = '{}'\nfrom = 'earliest'\nfunction = 'public.on_event'",
        stock.tag,
        orders.topic("order")
    );
    let mut values = json!({
        "image": {"repository": "walpost"},
        "defaults": {"secrets": ["database"], "createTable": true},
        "publishers": [publisher("orders", &orders), publisher("billing", &billing)],
        "consumers": [entry("stock", &stock, "", &consumer)],
        "podMonitor": {"enabled": true}, "prometheusRule": {"enabled": true}, "audit": {"enabled": true},
    });
    // More than the topic has partitions.
    values["consumers"][0]["replicas"] = 3.into();
    install(client, &values);
    let role = stock.server.publisher_name();
    until("init has made the type that the function takes", 60, || {
        stock
            .sql
            .try_rows(&format!("SET LOCAL ROLE {role}; {FUNCTION}"))
            .ok()
    });
    settled(client);
    let rules = client.get("prometheusrule/walpost-shop").expect("rules");
    assert_eq!(
        rules["spec"]["groups"][0]["rules"][0]["alert"],
        "WalpostDown"
    );

    let plan = Plan {
        writers: 1,
        pause: 20,
        kinds: &[Kind::Plain],
        ..Plan::default()
    };
    let loads = [&orders, &billing].map(|scene| Load::start(scene, &plan));
    values["image"]["tag"] = "next".into();
    install(client, &values);
    settled(client);
    client.run("kubectl", &["rollout", "restart", "deployment"]);
    settled(client);
    drop(loads.map(Load::stop));

    for scene in [&orders, &billing] {
        let verdict = scene.judge(100);
        let pause = longest_pause(scene);
        println!("{verdict}; longest pause {pause} ms");
        assert!(pause < 3000);
    }
    let events = orders.sql.number("SELECT count(*) FROM public.outbox");
    until("each event is applied", 60, || {
        (stock
            .sql
            .number("SELECT count(DISTINCT event) FROM public.effect")
            == events)
            .then_some(())
    });
    assert_eq!(
        stock.sql.number("SELECT count(*) FROM public.effect"),
        events
    );
    run_scheduled_audit(client);
    assert_eq!(
        kubelet.stop(),
        [0; 14],
        "exit codes of 7 pods in 2 rollouts"
    );
}
