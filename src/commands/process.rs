//! Reads the command line, starts the log, runs one command and exits with its code.

use std::io::{self, Write as _};

use tokio::signal::unix::{SignalKind, signal};

use super::{execute, output::is_closed_pipe};
use crate::{
    base::error::Exit,
    cli::{
        Cli, Command, Preview,
        logging::{self, Reader},
        version,
    },
    os::{env::Env, reactor, shutdown},
    postgres::client::error::{ASK_CHECK, PermissionDenied},
};

/// Runs the command that the command line names. Call it before any thread starts. `allocator` has
/// the allocator's name and version.
///
/// It is not async, because a future is compiled in the crate that polls it, which would compile much of this one twice.
pub fn main(allocator: Option<(&'static str, String)>) -> ! {
    #[cfg(feature = "static")]
    find_authorities();
    let cli = Cli::of_process(|| version::details(allocator));
    let reader = match cli.command {
        Command::Run(_) | Command::Consume(_) => Reader::Log,
        _ => Reader::Person,
    };
    let handles_signals = matches!(
        cli.command,
        Command::Run(_)
            | Command::Consume(_)
            | Command::Replay(_)
            | Command::Cleanup(_)
            | Command::Shadow(_)
            | Command::Audit(_)
            | Command::Preview(Preview { follow: true, .. })
    );
    logging::start(cli.log_format, cli.log_level, reader);
    crate::os::open_files::raise_limit();
    let outcome = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| {
            if !handles_signals {
                end_as_first_process(&runtime);
            }
            let is_publisher = matches!(cli.command, Command::Run(_));
            let command = execute(cli, Env::of_process());
            let outcome = if is_publisher {
                // This thread then waits for the replication socket itself, which saves a wake-up.
                reactor::block_on(&runtime, command)?
            } else {
                runtime.block_on(command)
            };
            // A name look-up that hangs must not keep the process from ending.
            runtime.shutdown_background();
            outcome
        });
    let exit = outcome.unwrap_or_else(|error| {
        if is_closed_pipe(&error) {
            return Exit::Done;
        }
        if error.is::<PermissionDenied>() {
            tracing::error!("{error:#}; {ASK_CHECK}");
        } else {
            tracing::error!("{error:#}");
        }
        Exit::of(&error)
    });
    if exit == Exit::Done {
        // A command reports a failed write itself. This only passes on an unfinished last line.
        let _ = io::stdout().flush();
    }
    shutdown::exit(exit as i32)
}

/// An OpenSSL of our own does not know where this distribution keeps its certificate authorities. The variables tell all
/// that use it: the clients of PostgreSQL, Kafka and HTTP.
#[cfg(feature = "static")]
#[expect(unsafe_code)]
fn find_authorities() {
    let variables = [openssl_probe::ENV_CERT_FILE, openssl_probe::ENV_CERT_DIR];
    if variables
        .into_iter()
        .all(|name| std::env::var_os(name).is_none())
    {
        // SAFETY: `main` calls this first, so no other thread reads the environment.
        unsafe { openssl_probe::try_init_openssl_env_vars() };
    }
}

/// Exits at SIGTERM and SIGINT if this is the first process of a container, for which the kernel
/// ignores signals that have no handler.
fn end_as_first_process(runtime: &tokio::runtime::Runtime) {
    if std::process::id() != 1 {
        return;
    }
    for (kind, code) in [
        (SignalKind::terminate(), 143),
        (SignalKind::interrupt(), 130),
    ] {
        runtime.spawn(async move {
            if let Ok(mut signals) = signal(kind) {
                signals.recv().await;
                shutdown::exit(code);
            }
        });
    }
}
