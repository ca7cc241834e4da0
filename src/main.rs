//! Reads the command line, starts the log, runs one command and exits with its code.

mod version;

use std::process::ExitCode;

use tokio::signal::unix::{SignalKind, signal};
use walpost::{
    base::error::Exit,
    cli::{
        Cli, Command, Preview,
        logging::{self, Reader},
    },
    commands,
    os::env::Env,
};

/// The Kafka client's too, where the platform has it so: each record has a dozen allocations there that
/// another thread frees, which takes glibc's allocator twice the time.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Its configuration, read by this name as a C string: memory follows neither the number of cores nor
/// what was in flight a while ago. Variable `MALLOC_CONF` has the last word.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 62] =
    b"narenas:2,dirty_decay_ms:200,muzzy_decay_ms:0,tcache_max:4096\0";

fn main() -> ExitCode {
    #[cfg(feature = "static")]
    find_authorities();
    let cli = Cli::of_process(version::details);
    let reader = match cli.command {
        Command::Run(_) | Command::Consume(_) => Reader::Log,
        _ => Reader::Person,
    };
    let stops_itself = matches!(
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
    let outcome = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| {
            if !stops_itself {
                end_as_first_process(&runtime);
            }
            let is_publisher = matches!(cli.command, Command::Run(_));
            let command = commands::execute(cli, Env::of_process());
            let outcome = match is_publisher {
                true => walpost::os::reactor::block_on(&runtime, command)?,
                false => runtime.block_on(command),
            };
            // A name look-up that hangs must not keep the process from ending.
            runtime.shutdown_background();
            outcome
        });
    let exit = outcome.unwrap_or_else(|error| {
        if commands::is_closed_pipe(&error) {
            return Exit::Done;
        }
        tracing::error!("{error:#}");
        Exit::of(&error)
    });
    ExitCode::from(exit as u8)
}

/// An OpenSSL of our own does not know where this distribution keeps its certificate authorities. The variables tell all
/// that use it: the clients of PostgreSQL, Kafka and HTTP.
#[cfg(feature = "static")]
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

/// The first process of a container dies of no signal that it doesn't listen to.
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
                std::process::exit(code);
            }
        });
    }
}
