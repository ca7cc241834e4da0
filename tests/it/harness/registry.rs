//! A schema registry inside the test process: the reading calls of Confluent's API, below a path.

use std::{
    collections::HashMap,
    io::{BufRead as _, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::Duration,
};

use openssl::ssl::{SslAcceptor, SslMethod};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use super::certificates::Issued;

const PATH: &str = "/apis/ccompat/";

pub struct Registry {
    pub url: String,
    port: u16,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// By id, from 1.
    schemas: Vec<Value>,
    /// The ids of each subject's versions.
    subjects: HashMap<String, Vec<usize>>,
    /// Subjects that are soft-deleted.
    deleted: Vec<String>,
    is_down: bool,
    authorization: Option<String>,
    has_ended: bool,
    delay: Duration,
    /// The requests that wait for `delay`.
    delayed: usize,
    turns: usize,
}

impl Registry {
    pub fn start() -> Registry {
        Registry::serve(None)
    }

    /// The certificate is for `localhost`.
    pub fn with_tls(certificate: &Issued) -> Registry {
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls_server()).unwrap();
        tls.set_certificate(&certificate.certificate).unwrap();
        tls.set_private_key(&certificate.key).unwrap();
        Registry::serve(Some(tls.build()))
    }

    fn serve(tls: Option<SslAcceptor>) -> Registry {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let origin = match tls {
            Some(_) => "https://localhost",
            None => "http://127.0.0.1",
        };
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if shared.lock().unwrap().has_ended {
                    return;
                }
                let (state, tls) = (shared.clone(), tls.clone());
                thread::spawn(move || match tls {
                    Some(tls) => converse(tls.accept(stream).ok()?, &state),
                    None => converse(stream, &state),
                });
            }
        });
        let url = format!("{origin}:{port}{PATH}");
        Registry { url, port, state }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic under this lock")
    }

    /// Adds a version, and returns its id. `schema` is the body of Confluent's call.
    pub fn register(&self, subject: &str, schema: Value) -> u8 {
        let mut state = self.state();
        state.schemas.push(schema);
        let id = state.schemas.len();
        state.subjects.entry(subject.into()).or_default().push(id);
        id.try_into().expect("few schemas")
    }

    /// Soft-deletes a subject: its versions are found only by a request for deleted ones.
    pub fn delete(&self, subject: &str) {
        self.state().deleted.push(subject.into());
    }

    /// While it is down, it ends each connection without an answer.
    pub fn set_down(&self, is_down: bool) {
        self.state().is_down = is_down;
    }

    /// Each answer comes this much later.
    pub fn delay(&self, milliseconds: u64) {
        self.state().delay = Duration::from_millis(milliseconds);
    }

    /// Returns how many requests have arrived while no other one was being delayed.
    pub fn turns(&self) -> usize {
        self.state().turns
    }

    /// Requests must have this value in header Authorization.
    pub fn require(&self, authorization: &str) {
        self.state().authorization = Some(authorization.into());
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.state().has_ended = true;
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

/// Answers the requests of one connection.
fn converse(stream: impl Read + Write, state: &Mutex<State>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let path = head.first()?.strip_prefix("GET ")?.split(' ').next()?;
        let login = head
            .iter()
            .find_map(|it| it.strip_prefix("authorization: "));
        let delay = state.lock().unwrap().begin_request();
        thread::sleep(delay);
        let mut state = state.lock().unwrap();
        state.delayed -= 1;
        let (status, body) = match path.strip_prefix(PATH) {
            _ if state.is_down => return None,
            _ if login != state.authorization.as_deref() => (401, json!({"error_code": 401})),
            None => (404, json!({"error_code": 404})),
            Some(path) => match state.find(path) {
                Some(body) => (200, body),
                None => (404, json!({"error_code": 40401})),
            },
        };
        let body = body.to_string();
        let length = body.len();
        let answer = format!("HTTP/1.1 {status} X\r\ncontent-length: {length}\r\n\r\n{body}");
        stream.get_mut().write_all(answer.as_bytes()).ok()?;
    }
}

impl State {
    /// Returns how long the request has to wait.
    fn begin_request(&mut self) -> Duration {
        self.turns += usize::from(self.delayed == 0);
        self.delayed += 1;
        self.delay
    }

    fn find(&self, path: &str) -> Option<Value> {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        match path.split('/').collect::<Vec<_>>()[..] {
            ["schemas", "types"] => Some(json!(["AVRO", "PROTOBUF", "JSON"])),
            ["schemas", "ids", id] => {
                let id = id.parse::<usize>().ok()?;
                let mut found = self.schemas.get(id - 1)?.clone();
                let (subject, _) = self.subjects.iter().find(|(_, ids)| ids.contains(&id))?;
                // A schema of another context is found only by the name of its subject.
                if let Some((_, name)) = subject.rsplit_once(':') {
                    (query.strip_prefix("subject=")? == name).then_some(())?;
                    found["subject"] = subject.as_str().into();
                }
                Some(found)
            }
            ["subjects", subject, "versions"] => {
                let subject = percent_decode_str(subject).decode_utf8().ok()?;
                Some((1..=self.subjects.get(&*subject)?.len()).collect())
            }
            ["subjects", subject, "versions", version] => {
                let subject = percent_decode_str(subject).decode_utf8().ok()?;
                let is_deleted = self.deleted.iter().any(|other| *other == subject);
                let ids = self.subjects.get(&*subject);
                let ids = ids.filter(|_| !is_deleted || query == "deleted=true")?;
                let version = version.parse().unwrap_or(ids.len());
                let id = *ids.get(version - 1)?;
                let mut found = self.schemas[id - 1].clone();
                (found["id"], found["version"]) = (id.into(), version.into());
                Some(found)
            }
            _ => None,
        }
    }
}
