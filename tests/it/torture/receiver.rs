//! The HTTP service that the consumers of a mixed run call.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use axum::{Router, body::Bytes, http::HeaderMap, routing::post};

use super::{
    effects::Effect,
    evidence::shorten,
    formats,
    mix::{Feature, Mix},
};
use crate::harness::{block_on, runtime};

/// An effect, and the position of its record.
type Request = (Effect, Option<String>);

pub struct Receiver {
    pub url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Receiver {
    /// Serves until the process ends.
    pub fn start(mix: Mix) -> Receiver {
        let listener = block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
        let url = format!("http://{}/", listener.local_addr().expect("an address"));
        let requests = Arc::<Mutex<Vec<_>>>::default();
        let shared = requests.clone();
        let receive = move |headers: HeaderMap, body: Bytes| async move {
            let header = |name: &str| Some(headers.get(name)?.to_str().ok()?.to_owned());
            let effect = Effect {
                id: header("idempotency-key").unwrap_or_default(),
                key: header("walpost-key").map(String::into_bytes),
                value: formats::read_json(mix.format(), &body).map(shorten),
                replay: header("walpost-header-walpost-replay"),
            };
            // A request may be repeated, but the inbox must stop a second record of the event. A queue has no stable
            // positions, and records without a key can be in flight together.
            let has_position = mix.has(Feature::Kafka) && effect.key.is_some();
            let position = header("walpost-position").filter(|_| has_position);
            shared
                .lock()
                .expect("no panic under this lock")
                .push((effect, position));
        };
        let service = Router::new().route("/", post(receive));
        runtime().spawn(axum::serve(listener, service).into_future());
        Receiver { url, requests }
    }

    /// Returns the effects in their order, without those of repeated requests.
    pub fn effects(&self) -> Vec<Effect> {
        let requests = self.requests.lock().expect("no panic under this lock");
        let mut seen = HashSet::new();
        let firsts = requests
            .iter()
            .filter(|(effect, position)| seen.insert((&effect.id, position)));
        firsts.map(|(effect, _)| effect.clone()).collect()
    }
}
