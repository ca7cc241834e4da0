//! Users' rights on topics and groups, by Kafka's own protocol: the client library has no safe call for them, and Kafka's tool takes
//! seconds to start. Requests are of version 1.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
};

use bytes::{Buf as _, BufMut as _};

use super::{Kafka, LIMIT};
use crate::harness::until;

const DESCRIBE_ACLS: i16 = 29;
const CREATE_ACLS: i16 = 30;
const DELETE_ACLS: i16 = 31;

const TOPIC: u8 = 2;
const GROUP: u8 = 3;
const TRANSACTIONAL_ID: u8 = 5;

const READ: u8 = 3;
const WRITE: u8 = 4;
const CREATE: u8 = 5;
const DESCRIBE: u8 = 8;
const DESCRIBE_CONFIGS: u8 = 10;

impl Kafka {
    /// Lets a user write to the topic, as `kafka-acls --producer` does.
    pub fn allow(&self, user: &str, topic: &str) {
        self.change_rights(
            CREATE_ACLS,
            &[WRITE, DESCRIBE, CREATE],
            user,
            (TOPIC, topic),
        );
    }

    /// Takes back what `allow` gave.
    pub fn forbid(&self, user: &str, topic: &str) {
        self.change_rights(
            DELETE_ACLS,
            &[WRITE, DESCRIBE, CREATE],
            user,
            (TOPIC, topic),
        );
    }

    /// The user may see the topic, and no more.
    pub fn allow_to_see(&self, user: &str, topic: &str) {
        self.change_rights(CREATE_ACLS, &[DESCRIBE], user, (TOPIC, topic));
    }

    pub fn allow_to_read(&self, user: &str, topic: &str) {
        self.change_rights(CREATE_ACLS, &[READ], user, (TOPIC, topic));
    }

    pub fn allow_to_write(&self, user: &str, topic: &str) {
        self.change_rights(CREATE_ACLS, &[WRITE], user, (TOPIC, topic));
    }

    pub fn allow_to_see_group(&self, user: &str, group: &str) {
        self.change_rights(CREATE_ACLS, &[DESCRIBE], user, (GROUP, group));
    }

    pub fn allow_to_join(&self, user: &str, group: &str) {
        self.change_rights(CREATE_ACLS, &[READ], user, (GROUP, group));
    }

    /// Grants the rights that walpost asks for on the topic of its receipts.
    pub fn allow_receipts(&self, user: &str, topic: &str) {
        let operations = [CREATE, WRITE, READ, DESCRIBE_CONFIGS];
        self.change_rights(CREATE_ACLS, &operations, user, (TOPIC, topic));
    }

    pub fn allow_transactions(&self, user: &str, id: &str) {
        self.change_rights(CREATE_ACLS, &[WRITE], user, (TRANSACTIONAL_ID, id));
    }

    /// Returns once the broker knows of the change.
    fn change_rights(&self, api: i16, operations: &[u8], user: &str, resource: (u8, &str)) {
        let right = |operation: &u8| right(*operation, user, resource);
        let rights: Vec<_> = operations.iter().map(right).collect();
        let count = (rights.len() as i32).to_be_bytes();
        self.ask(api, &[&count[..], &rights.concat()].concat());
        until(format_args!("the rights of {user} change"), 20, || {
            let is_done = |right: &Vec<u8>| self.has(right) == (api == CREATE_ACLS);
            rights.iter().all(is_done).then_some(())
        });
    }

    fn has(&self, right: &[u8]) -> bool {
        let answer = self.ask(DESCRIBE_ACLS, right);
        // Behind the number of the request and a pause.
        let mut answer = &answer[8..];
        assert_eq!(answer.get_i16(), 0, "the error code of DescribeAcls");
        let message = answer.get_i16().max(0);
        answer.advance(message as usize);
        answer.get_i32() > 0
    }

    fn ask(&self, api: i16, body: &[u8]) -> Vec<u8> {
        let mut request = Vec::new();
        request.put_i32(10 + body.len() as i32);
        request.put_i16(api);
        request.put_i16(1);
        request.put_i32(0); // Its number.
        put_text(&mut request, ""); // The client's name.
        request.put_slice(body);
        let broker = self.brokers.split(',').next().expect("a broker");
        let mut stream = TcpStream::connect(broker).expect("connect to the broker");
        stream.set_read_timeout(Some(LIMIT)).expect("a timeout");
        stream.write_all(&request).expect("send a request");
        let mut length = [0; 4];
        stream.read_exact(&mut length).expect("an answer");
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut answer).expect("a whole answer");
        answer
    }
}

/// An entry, or the filter that finds it.
fn right(operation: u8, user: &str, (kind, name): (u8, &str)) -> Vec<u8> {
    const LITERAL: u8 = 3;
    const ALLOW: u8 = 3;
    let mut bytes = vec![kind];
    put_text(&mut bytes, name);
    bytes.put_u8(LITERAL);
    put_text(&mut bytes, &format!("User:{user}"));
    put_text(&mut bytes, "*");
    bytes.put_slice(&[operation, ALLOW]);
    bytes
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.put_i16(text.len() as i16);
    bytes.put_slice(text.as_bytes());
}
