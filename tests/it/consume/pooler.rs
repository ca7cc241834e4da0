//! A connection pooler between walpost and PostgreSQL.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
};

use super::Shop;

/// Forwards a session without its start-up options, as PgBouncer does with
/// `ignore_startup_parameters = options`.
fn forward(mut client: TcpStream, server: SocketAddr) -> io::Result<()> {
    let mut length = [0; 4];
    client.read_exact(&mut length)?;
    let mut packet = vec![0; u32::from_be_bytes(length) as usize - 4];
    client.read_exact(&mut packet)?;
    let mut words: Vec<_> = packet[4..].split(|byte| *byte == 0).collect();
    if let Some(at) = words.iter().position(|word| *word == b"options") {
        words.drain(at..at + 2);
    }
    let packet = [&packet[..4], &words.join(&0)].concat();
    let mut server = TcpStream::connect(server)?;
    server.write_all(&(packet.len() as u32 + 4).to_be_bytes())?;
    server.write_all(&packet)?;
    let (mut answers, mut to_client) = (server.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut answers, &mut to_client));
    let _ = io::copy(&mut client, &mut server);
    server.shutdown(Shutdown::Both)
}

#[test]
fn a_pooler_that_drops_the_options_is_refused() {
    let mut shop = Shop::new(1);
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let port = listener.local_addr().expect("an address").port();
    let server = shop.scene.server.socket_address();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || forward(client, server));
        }
    });
    let url = shop.scene.server.url_at("127.0.0.1", port, &shop.scene.tag);
    shop.walpost.set("postgres.url", url + "?sslmode=disable");
    for (command, code) in [("consume", 1), ("init", 1), ("check", 3)] {
        shop.walpost.command(&[command]).expect(code, &["pooler"]);
    }
}
