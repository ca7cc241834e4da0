//! One way to a logged-in connection, for SQL and for replication: hosts in order, name look-up,
//! TCP, TLS, login, and on to the next way or host where libpq would go on.

use std::{future::Future, io, net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::{Context, anyhow, bail};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixStream},
    time,
};

use super::{
    attempt::Attempt,
    conninfo::{Address, ConnInfo, Host, SessionAttrs, SslMode, Tcp, socket},
    error::{CannotConnectNow, Refused, SqlStateError, sqlstates},
    socket::{Reading, Socket, connect},
    tls::{self, Stream, Transport},
};
use crate::base::error::Failure;

/// A stream that is ready for the start-up packet.
pub struct Opened {
    pub stream: Stream,
    pub attempt: Attempt,
}

/// Where a host is.
enum Target {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// Why no login was tried, and whether the same address may do better with or without TLS.
struct Unreached {
    error: anyhow::Error,
    other_way: bool,
}

/// Logs in with `login` at the first host that takes it. The login's errors decide how to go on:
/// a transient one leads to the next host, a fatal one ends the search.
pub async fn open<T, F>(
    info: &ConnInfo,
    reading: Reading,
    login: impl Fn(Opened) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Refused>>,
{
    let mut troubles: Vec<String> = Vec::new();
    let mut codes = Vec::new();
    let mut stopping = false;
    let mut note = |trouble: String| {
        if !troubles.contains(&trouble) {
            troubles.push(trouble);
        }
    };
    let (first, then) = match info.target_session_attrs {
        SessionAttrs::PreferStandby => (SessionAttrs::Standby, Some(SessionAttrs::Any)),
        wanted => (wanted, None),
    };
    for wanted in [Some(first), then].into_iter().flatten() {
        for (number, host) in info.hosts_to_try() {
            let password = match info.fetch_password(host).await {
                Ok(password) => password,
                Err(error) => {
                    note(format!("{error:#}"));
                    continue;
                }
            };
            let attempt = Attempt {
                info: info.clone(),
                host: host.clone(),
                password,
                wanted,
                reading,
            };
            let targets = match within(info.connect_timeout, look_up(host)).await {
                Ok(targets) => targets,
                Err(error) => {
                    note(format!("{host}: {error:#}"));
                    continue;
                }
            };
            for target in &targets {
                match at_target(&attempt, target, &login).await {
                    Ok(session) => {
                        info.has_logged_in(number);
                        return Ok(session);
                    }
                    Err(Failure::Transient(error)) => {
                        // A host that starts beside the server that we use says nothing of that one.
                        stopping |= error.is::<CannotConnectNow>() && !info.is_elsewhere(number);
                        codes.extend_from_slice(sqlstates(&error));
                        note(format!("{error:#}"));
                    }
                    Err(stop) => return Err(stop),
                }
            }
        }
    }
    let text = format!("cannot connect to PostgreSQL: {}", troubles.join("; "));
    let error = SqlStateError { text, codes };
    Err(Failure::Transient(if stopping {
        CannotConnectNow(error).into()
    } else {
        error.into()
    }))
}

/// With TLS, without, or one after the other, as `sslmode` says.
async fn at_target<T, F>(
    attempt: &Attempt,
    target: &Target,
    login: &impl Fn(Opened) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Refused>>,
{
    let ways: &[bool] = match (target, attempt.info.tls.mode) {
        (Target::Unix(_), _) | (_, SslMode::Disable) => &[false],
        (_, SslMode::Allow) => &[false, true],
        (_, SslMode::Prefer) => &[true, false],
        (_, SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull) => &[true],
    };
    let growing = attempt.info.login_timeout.as_ref();
    let timeout = growing.map(|it| it.get()).or(attempt.info.connect_timeout);
    let mut last = None;
    for &with_tls in ways {
        let began = time::Instant::now();
        let tried = within(timeout, async {
            let stream = match reach(attempt, target, with_tls).await {
                Ok(stream) => stream,
                Err(Unreached { error, other_way }) => {
                    let error = error.context(attempt.host.to_string());
                    return Ok(Err((Failure::Transient(error), other_way)));
                }
            };
            let by_tcp = matches!(target, Target::Tcp(_));
            let login = login(Opened {
                stream: Stream::new(stream, &attempt.info, by_tcp),
                attempt: attempt.clone(),
            })
            .await;
            Ok(login.map_err(|refused| (refused.failure, refused.other_way)))
        });
        let tried = tried.await;
        if let Some(growing) = growing {
            growing.record(began.elapsed(), matches!(tried, Ok(Ok(_))));
        }
        match tried {
            Ok(Ok(session)) => return Ok(session),
            Ok(Err((failure, true))) => last = Some(failure),
            Ok(Err((failure, false))) => return Err(failure),
            Err(silence) => {
                return Err(Failure::Transient(
                    silence.context(attempt.host.to_string()),
                ));
            }
        }
    }
    Err(last.expect("there is at least one way"))
}

async fn within<T>(
    limit: Option<Duration>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let Some(limit) = limit else {
        return work.await;
    };
    time::timeout(limit, work)
        .await
        .unwrap_or_else(|_| Err(anyhow!("no answer within {limit:?} (connect_timeout)")))
}

/// Resolved each time: after a failover the name leads elsewhere.
async fn look_up(host: &Host) -> anyhow::Result<Vec<Target>> {
    match &host.address {
        Address::Unix(folder) => Ok(vec![Target::Unix(socket(folder, host.port))]),
        Address::Tcp { ip: Some(ip), .. } => Ok(vec![Target::Tcp(SocketAddr::new(*ip, host.port))]),
        Address::Tcp { name, ip: None } => {
            let found = tokio::net::lookup_host((name.as_str(), host.port)).await?;
            let targets: Vec<_> = found.map(Target::Tcp).collect();
            if targets.is_empty() {
                bail!("the host name has no address");
            }
            Ok(targets)
        }
    }
}

async fn reach(attempt: &Attempt, target: &Target, with_tls: bool) -> Result<Transport, Unreached> {
    let dead = |error| Unreached {
        error,
        other_way: false,
    };
    let address = match target {
        Target::Tcp(address) => address,
        Target::Unix(path) => {
            let connected = UnixStream::connect(path).await;
            return connected
                .and_then(|stream| Socket::unix(stream, attempt.reading))
                .map(Transport::Plain)
                .map_err(|error| dead(error.into()));
        }
    };
    let name = match &attempt.host.address {
        Address::Tcp { name, .. } if !name.is_empty() => name.clone(),
        _ => address.ip().to_string(),
    };
    // This limit does not grow, because after a failover only the next attempt finds the new address.
    let connecting = async { Ok(connect(*address, attempt.reading).await?) };
    let mut socket = within(attempt.info.connect_timeout, connecting)
        .await
        .with_context(|| format!("at {}", address.ip()))
        .map_err(dead)?;
    configure(&socket.stream, &attempt.info.tcp).map_err(|error| dead(error.into()))?;
    let plain = |socket| {
        let socket = Socket::tcp(socket, attempt.reading).map_err(|error| dead(error.into()))?;
        Ok(Transport::Plain(socket))
    };
    if !with_tls {
        return plain(socket);
    }
    let mode = attempt.info.tls.mode;
    if !offers_tls(&mut socket.stream).await.map_err(dead)? {
        return match mode {
            SslMode::Prefer => plain(socket),
            mode => Err(dead(anyhow!(
                "the server offers no TLS, but sslmode is {mode}"
            ))),
        };
    }
    let socket = Socket::tcp(socket, attempt.reading).map_err(|error| dead(error.into()))?;
    let stream = tls::handshake(&attempt.info.tls, &name, socket).await;
    stream.map_err(|error| Unreached {
        error,
        other_way: mode == SslMode::Prefer,
    })
}

/// Asks for TLS. Exactly one byte is read: what came after it in clear text could be an attacker's.
async fn offers_tls(socket: &mut TcpStream) -> anyhow::Result<bool> {
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
    socket.write_all(&SSL_REQUEST).await?;
    match socket.read_u8().await {
        Ok(b'S') => Ok(true),
        Ok(b'N') => Ok(false),
        // Its text is unauthenticated, so it is not shown.
        Ok(b'E') => bail!("the server answered the request for TLS with an error"),
        Ok(_) => {
            bail!("not a PostgreSQL server: unexpected answer to the request for TLS")
        }
        Err(error) => {
            Err(anyhow!(error)
                .context("the server closed the connection after the request for TLS"))
        }
    }
}

fn configure(socket: &TcpStream, tcp: &Tcp) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    if tcp.keepalives {
        let mut keepalive = TcpKeepalive::new();
        keepalive = tcp
            .idle
            .map_or(keepalive.clone(), |idle| keepalive.with_time(idle));
        keepalive = tcp.interval.map_or(keepalive.clone(), |interval| {
            keepalive.with_interval(interval)
        });
        keepalive = tcp
            .count
            .map_or(keepalive.clone(), |count| keepalive.with_retries(count));
        socket.set_keepalive(true)?;
        socket.set_tcp_keepalive(&keepalive)?;
    }
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(tcp.user_timeout)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio_postgres::error::SqlState;

    use super::*;
    use crate::os::env::{Env, Secret};

    #[tokio::test]
    async fn a_host_that_starts_beside_ours_does_not_mean_that_ours_stops() {
        let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (other, ours) = (listen(), listen());
        let [other, ours] = [&other, &ours].map(|l| l.local_addr().unwrap().port());
        let url = format!("postgres://u@127.0.0.1:{other},127.0.0.1:{ours}/d?sslmode=disable");
        let (url, limit) = (Secret::new(&url), Duration::from_secs(9));
        let info = ConnInfo::new(Some(&url), None, limit, &Env::default()).unwrap();
        // One refuses because it starts or stops, the other one has no connection left.
        let refusal = |code| SqlStateError::new(&code, String::new());
        let stops = async |starting: u16| {
            let opened = open(&info, Reading::AtOnce, |opened| {
                let error = match opened.attempt.host.port == starting {
                    true => CannotConnectNow(refusal(SqlState::CANNOT_CONNECT_NOW)).into(),
                    false => refusal(SqlState::TOO_MANY_CONNECTIONS).into(),
                };
                std::future::ready(Err::<(), _>(Refused {
                    failure: Failure::Transient(error),
                    other_way: false,
                }))
            });
            let error = anyhow::Error::from(opened.await.unwrap_err());
            assert!(sqlstates(&error).contains(&SqlState::TOO_MANY_CONNECTIONS));
            error.is::<CannotConnectNow>()
        };
        assert!(stops(other).await, "nothing is known yet");
        info.has_logged_in(1);
        assert!(!stops(other).await);
        assert!(stops(ours).await);
    }

    #[test]
    fn the_primary_of_the_last_login_is_tried_first() {
        for (wanted, order) in [("primary", [1, 0, 2]), ("any", [0, 1, 2])] {
            let url = format!("postgres://u@a,b,c/d?target_session_attrs={wanted}");
            let url = Secret::new(&url);
            let info = ConnInfo::new(Some(&url), None, Duration::ZERO, &Env::default()).unwrap();
            let tried = || Vec::from_iter(info.hosts_to_try().iter().map(|(number, _)| *number));
            assert_eq!(tried(), [0, 1, 2]);
            info.has_logged_in(1);
            assert_eq!(tried(), order);
        }
    }
}
