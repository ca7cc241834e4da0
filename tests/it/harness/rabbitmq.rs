//! RabbitMQ from outside, through its management API. Each test has a virtual host of its own.

#![allow(dead_code)]

mod messages;

use std::{
    collections::HashMap,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream, ToSocketAddrs as _},
    sync::{Arc, LazyLock, Mutex},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

#[allow(unused_imports)]
pub use messages::{Message, properties};

use super::{services, until, uuid};

/// The exchange of a scene.
pub const EXCHANGE: &str = "events";

/// One node, seen by an administrator.
pub struct Broker {
    amqp: Endpoint,
    api: Endpoint,
}

/// The two halves of `scheme://login@address/`.
struct Endpoint {
    login: String,
    address: String,
}

impl Endpoint {
    fn of(url: &str) -> Endpoint {
        let rest = url.split_once("://").map(|(_, rest)| rest);
        let (login, rest) = rest
            .and_then(|rest| rest.split_once('@'))
            .expect("a URL with a login");
        Endpoint {
            login: login.to_owned(),
            address: rest.split('/').next().unwrap_or(rest).to_owned(),
        }
    }

    fn user(&self) -> &str {
        self.login.split(':').next().unwrap_or(&self.login)
    }
}

impl Broker {
    /// The one all tests share.
    pub fn shared() -> Arc<Broker> {
        static SHARED: LazyLock<Arc<Broker>> = LazyLock::new(|| {
            Arc::new(Broker::at(
                services::rabbitmq_setting("RABBITMQ_URL"),
                services::rabbitmq_setting("WALPOST_TEST_RABBITMQ_API"),
            ))
        });
        SHARED.clone()
    }

    pub fn at(url: &str, api: &str) -> Broker {
        Broker {
            amqp: Endpoint::of(url),
            api: Endpoint::of(api),
        }
    }

    /// Of its AMQP listener.
    pub fn address(&self) -> SocketAddr {
        let mut found = self.amqp.address.to_socket_addrs().expect("an address");
        found.next().expect("an address")
    }

    /// (status, body) of a request to `/api/{path}`. `Value::Null` stands for no body.
    #[track_caller]
    pub fn api(&self, method: &str, path: &str, body: Value) -> (u16, Value) {
        let answer = self.try_api(method, path, &body);
        answer.unwrap_or_else(|| panic!("RabbitMQ doesn't answer {method} /api/{path}"))
    }

    /// `None` without an answer.
    pub fn try_api(&self, method: &str, path: &str, body: &Value) -> Option<(u16, Value)> {
        let address = &self.api.address;
        let mut stream = TcpStream::connect(address).ok()?;
        stream
            .set_read_timeout(Some(Duration::from_secs(90)))
            .expect("a timeout");
        let login = STANDARD.encode(percent_decode_str(&self.api.login).collect::<Vec<u8>>());
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let request = format!(
            "{method} /api/{path} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Basic {login}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some((status, serde_json::from_str(body).unwrap_or_default()))
    }

    /// A request that has to work.
    #[track_caller]
    fn change(&self, method: &str, path: &str, body: Value) {
        let (status, answer) = self.api(method, path, body);
        assert!(status < 300, "{method} /api/{path}: {status} {answer}");
    }
}

/// A virtual host with all that is in it, and its users. Gone when dropped.
pub struct Vhost {
    pub broker: Arc<Broker>,
    pub name: String,
    users: Mutex<Vec<String>>,
    /// Reading a queue empties it, so what was read is kept here.
    taken: Mutex<HashMap<String, Vec<Message>>>,
}

impl Vhost {
    /// On the shared broker.
    pub fn new() -> Vhost {
        Vhost::on(Broker::shared())
    }

    pub fn on(broker: Arc<Broker>) -> Vhost {
        let name = format!("it{}", &uuid()[..8]);
        broker.change("PUT", &format!("vhosts/{name}"), json!({}));
        let vhost = Vhost {
            broker,
            name,
            users: Mutex::default(),
            taken: Mutex::default(),
        };
        vhost.permit(&vhost.url(), ".*", ".*", ".*");
        vhost
    }

    /// The administrator's.
    pub fn url(&self) -> String {
        self.url_at(&self.broker.amqp.address)
    }

    /// The administrator's, through a proxy or another node.
    pub fn url_at(&self, address: &str) -> String {
        format!("amqp://{}@{address}/{}", self.broker.amqp.login, self.name)
    }

    /// Makes a user with these permissions, and returns its URL.
    pub fn user(&self, configure: &str, write: &str, read: &str) -> String {
        let (user, password) = (format!("user{}", &uuid()[..8]), uuid());
        let account = json!({"password": password, "tags": ""});
        self.broker.change("PUT", &format!("users/{user}"), account);
        let address = &self.broker.amqp.address;
        let url = format!("amqp://{user}:{password}@{address}/{}", self.name);
        let mut users = self.users.lock().expect("no panic under this lock");
        users.push(user);
        drop(users);
        self.permit(&url, configure, write, read);
        url
    }

    /// Sets the permissions of the URL's user.
    pub fn permit(&self, url: &str, configure: &str, write: &str, read: &str) {
        let path = self.path("permissions", Endpoint::of(url).user());
        let patterns = json!({"configure": configure, "write": write, "read": read});
        self.broker.change("PUT", &path, patterns);
    }

    pub fn exchange(&self, name: &str, kind: &str) {
        let exchange = json!({"type": kind, "durable": true});
        let path = self.path("exchanges", name);
        self.broker.change("PUT", &path, exchange);
    }

    /// Puts an empty message into a queue. The API also takes headers that lapin refuses to send.
    pub fn publish_by_api(&self, queue: &str, headers: Value) {
        let message = json!({"routing_key": queue, "properties": {"headers": headers}, "payload": "", "payload_encoding": "string"});
        let path = self.path("exchanges", "amq.default") + "/publish";
        self.broker.change("POST", &path, message);
    }

    pub fn delete_exchange(&self, name: &str) {
        self.delete("exchanges", name);
    }

    /// A quorum queue.
    pub fn queue(&self, name: &str) {
        self.queue_with(name, json!({}));
    }

    /// A quorum queue, unless the arguments have another `x-queue-type`.
    pub fn queue_with(&self, name: &str, mut arguments: Value) {
        if arguments.get("x-queue-type").is_none() {
            arguments["x-queue-type"] = "quorum".into();
        }
        let queue = json!({"durable": true, "arguments": arguments});
        self.broker.change("PUT", &self.path("queues", name), queue);
    }

    pub fn delete_queue(&self, name: &str) {
        self.delete("queues", name);
    }

    pub fn bind(&self, exchange: &str, queue: &str, key: &str) {
        let path = self.bindings(exchange, queue);
        self.broker
            .change("POST", &path, json!({"routing_key": key}));
    }

    #[track_caller]
    pub fn unbind(&self, exchange: &str, queue: &str, key: &str) {
        let path = self.bindings(exchange, queue);
        let (_, all) = self.broker.api("GET", &path, Value::Null);
        let mut bindings = all.as_array().into_iter().flatten();
        let binding = bindings.find(|binding| binding["routing_key"] == key);
        let name = binding.and_then(|binding| binding["properties_key"].as_str());
        let name = name.unwrap_or_else(|| panic!("no binding {key:?} in {all}"));
        self.broker
            .change("DELETE", &format!("{path}/{}", escape(name)), Value::Null);
    }

    /// For the queues whose names match the pattern. They apply it a moment later.
    pub fn policy(&self, name: &str, pattern: &str, definition: Value) {
        let policy = json!({"pattern": pattern, "definition": definition, "apply-to": "queues"});
        let path = self.path("policies", name);
        self.broker.change("PUT", &path, policy);
    }

    pub fn delete_policy(&self, name: &str) {
        self.delete("policies", name);
    }

    /// Closes the program's connections as soon as the broker lists one, and returns how many.
    #[track_caller]
    pub fn close_connections(&self) -> usize {
        until("RabbitMQ lists a connection", 30, || {
            Some(self.close_listed_connections()).filter(|closed| *closed > 0)
        })
    }

    /// Closes the program's connections, if there are any, and returns how many.
    pub fn close_listed_connections(&self) -> usize {
        let path = format!("vhosts/{}/connections", self.name);
        let (_, all) = self.broker.api("GET", &path, Value::Null);
        let close = |name: &&str| {
            let path = format!("connections/{}", escape(name));
            self.broker.api("DELETE", &path, Value::Null).0 < 300
        };
        (all.as_array().into_iter().flatten())
            .filter(|connection| connection["user_provided_name"] != messages::CONNECTION_NAME)
            .filter_map(|connection| connection["name"].as_str())
            .filter(close)
            .count()
    }

    fn delete(&self, kind: &str, name: &str) {
        self.broker
            .change("DELETE", &self.path(kind, name), Value::Null);
    }

    fn path(&self, kind: &str, name: &str) -> String {
        format!("{kind}/{}/{}", self.name, escape(name))
    }

    fn bindings(&self, exchange: &str, queue: &str) -> String {
        let (exchange, queue) = (escape(exchange), escape(queue));
        format!("bindings/{}/e/{exchange}/q/{queue}", self.name)
    }
}

impl Drop for Vhost {
    fn drop(&mut self) {
        let users = self.users.lock().expect("no panic under this lock");
        let users = users.iter().map(|user| format!("users/{user}"));
        for path in users.chain([format!("vhosts/{}", self.name)]) {
            self.broker.try_api("DELETE", &path, &Value::Null);
        }
    }
}

fn escape(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}
