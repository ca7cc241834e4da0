//! RabbitMQ's client. [`RabbitMqIo`] is the I/O half of the sink; `consume` shares [`connect`].

mod channel;
pub(crate) mod check;
pub mod connect;
pub(crate) mod contact;
mod copies;
mod io;
mod profile;
mod session;
mod tools;

pub use self::io::RabbitMqIo;
