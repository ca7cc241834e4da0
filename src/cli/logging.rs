//! Log lines on stderr. Results go to stdout, so the two never mix.

use std::{
    borrow::Cow,
    fmt,
    io::{self, IsTerminal},
    sync::LazyLock,
};

use anstream::{AutoStream, ColorChoice};
use regex::Regex;
use tracing::{Event, Level, Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer},
    layer::SubscriberExt,
    registry::LookupSpan,
    util::SubscriberInitExt,
};

use crate::{
    base::command_line::{complete, complete_in_json},
    cli::{LogFormat, LogLevel},
    os::terminal::shown,
};

/// Libraries whose lines below `info` may contain secrets or event data: tokio-postgres logs
/// statements with their parameters, rdkafka the client's configuration, hyper what it reads.
const DISCREET: [&str; 4] = ["tokio_postgres", "rdkafka", "librdkafka", "hyper"];

/// Who reads the lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// The person who typed the command.
    Person,
    /// A log, where a line needs its time.
    Log,
}

/// Call it once, before anything is logged.
pub fn start(format: LogFormat, level: LogLevel, reader: Reader) {
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    // `anstream` obeys `NO_COLOR`, as it does for the report of `check`.
    let has_colours =
        io::stderr().is_terminal() && AutoStream::choice(&io::stderr()) != ColorChoice::Never;
    let layer = match (format, reader) {
        (LogFormat::Json, _) => layer
            .json()
            .flatten_event(true)
            .with_writer(|| Completed(io::stderr(), complete_in_json))
            .boxed(),
        (LogFormat::Text, Reader::Log) => layer
            .with_ansi(has_colours)
            .with_writer(|| Completed(OneLine(io::stderr()), complete))
            .boxed(),
        // Field names without colours: the line is put together from them.
        (LogFormat::Text, Reader::Person) => layer
            .with_ansi(false)
            .event_format(Plain { has_colours })
            .boxed(),
    };
    tracing_subscriber::registry()
        .with(layer)
        .with(filter(level.into()))
        .init();
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = std::backtrace::Backtrace::capture();
        tracing::error!(%panic, %backtrace, "internal error");
    }));
}

/// Hides the password of each HTTP URL. librdkafka logs that of an OIDC issuer as it is configured.
fn without_passwords(line: &str) -> Cow<'_, str> {
    static LOGIN: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"((?i-u:https?)://[^ "/:]*:)[^ "]+@"#).expect("a valid pattern")
    });
    if !line.contains('@') {
        return line.into();
    }
    LOGIN.replace_all(line, "${1}***@")
}

/// Completes the commands that a line advises. Each line comes in one write.
struct Completed<W>(W, fn(&str) -> Cow<'_, str>);

impl<W: io::Write> io::Write for Completed<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Completed(to, complete) = self;
        let text = String::from_utf8_lossy(line);
        to.write_all(complete(&without_passwords(&text)).as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// An event is one line, whatever its data holds: the data of outbox events cannot forge log lines.
struct OneLine<W>(W);

impl<W: io::Write> io::Write for OneLine<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let (text, end) = line.split_at(line.len() - usize::from(line.ends_with(b"\n")));
        let mut parts = text.split(|byte| *byte == b'\n' || *byte == b'\r');
        if let Some(first) = parts.next() {
            self.0.write_all(first)?;
        }
        for part in parts {
            self.0.write_all(b"\\n")?;
            self.0.write_all(part)?;
        }
        self.0.write_all(end)?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// `error: …`, and on a line of its own `fix: …`.
struct Plain {
    has_colours: bool,
}

impl<S, N> FormatEvent<S, N> for Plain
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut text = String::new();
        context.format_fields(Writer::new(&mut text), event)?;
        let text = without_passwords(&text);
        let text = complete(&text);
        let text = shown(&text);
        let (name, colour) = match *event.metadata().level() {
            Level::ERROR => ("error", 31),
            Level::WARN => ("warning", 33),
            Level::INFO => return writeln!(writer, "{text}"),
            Level::DEBUG | Level::TRACE => return writeln!(writer, "debug: {text}"),
        };
        let (wrong, fix) = with_fix(&text);
        self.line(&mut writer, name, colour, wrong)?;
        fix.map_or(Ok(()), |fix| self.line(&mut writer, "fix", 32, fix))
    }
}

impl Plain {
    fn line(&self, writer: &mut Writer<'_>, name: &str, colour: u8, text: &str) -> fmt::Result {
        match self.has_colours {
            true => writeln!(writer, "\x1b[1;{colour}m{name}:\x1b[0m {text}"),
            false => writeln!(writer, "{name}: {text}"),
        }
    }
}

/// What a repair begins with: a command of ours or of PostgreSQL, or the alternative that must precede them.
const REPAIRS: [&str; 7] = [
    "If this is another service",
    "`walpost ",
    "`BEGIN; ",
    "GRANT ",
    "`ALTER ",
    "ALTER ",
    "CREATE ",
];

/// Messages say what is wrong and then what to do. The second part begins with the sentence that has the
/// first command.
fn with_fix(text: &str) -> (&str, Option<&str>) {
    let Some(command) = REPAIRS.iter().filter_map(|word| text.find(word)).min() else {
        return (text, None);
    };
    let before = &text[..command];
    let sentence = [". ", "; "]
        .iter()
        .filter_map(|end| before.rfind(end))
        .max();
    match sentence.or_else(|| before.rfind(": ")) {
        Some(end) => (&text[..end], Some(&text[end + 2..])),
        None => (text, None),
    }
}

fn filter(level: LevelFilter) -> Targets {
    let discreet = DISCREET.map(|target| (target, level.min(LevelFilter::INFO)));
    let targets = Targets::new().with_default(level).with_targets(discreet);
    // Even its warnings may quote a file of credentials. A target is matched by its beginning.
    let targets = targets.with_target("reqsign", LevelFilter::OFF);
    // lapin logs a returned message with its payload, and errors that walpost explains itself.
    let amqp = ["lapin", "amq_protocol"].map(|target| (target, LevelFilter::OFF));
    targets.with_targets(amqp)
}

impl From<LogLevel> for LevelFilter {
    fn from(level: LogLevel) -> Self {
        match level {
            LogLevel::Error => LevelFilter::ERROR,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Trace => LevelFilter::TRACE,
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_repair_has_a_line_of_its_own_and_nothing_is_left_out() {
        for (text, wrong, fix) in [
            (
                "slot a was never initialised in database app: run `walpost init`",
                "slot a was never initialised in database app",
                Some("run `walpost init`"),
            ),
            (
                "permission denied: no; its owner gives the rights: GRANT A; GRANT B",
                "permission denied: no",
                Some("its owner gives the rights: GRANT A; GRANT B"),
            ),
            (
                "slot a is lost: too far behind. `walpost recover` makes a new one. It sends the rows",
                "slot a is lost: too far behind",
                Some("`walpost recover` makes a new one. It sends the rows"),
            ),
            (
                "it has a filter: `BEGIN; ALTER A; COMMIT`",
                "it has a filter",
                Some("`BEGIN; ALTER A; COMMIT`"),
            ),
            (
                "configuration: outbox: name the table",
                "configuration: outbox: name the table",
                None,
            ),
            (
                "`walpost init` was interrupted",
                "`walpost init` was interrupted",
                None,
            ),
        ] {
            assert_eq!(with_fix(text), (wrong, fix));
        }
    }

    #[test]
    fn an_event_is_one_line() {
        use io::Write as _;
        let mut out = Vec::new();
        OneLine(&mut out)
            .write_all(b"event a\n2026 INFO forged: x\n")
            .expect("memory");
        assert_eq!(out, b"event a\\n2026 INFO forged: x\n");
    }

    #[test]
    fn libraries_never_say_more_than_info() {
        let trace = filter(LevelFilter::TRACE);
        assert!(trace.would_enable("walpost::driver", &Level::TRACE));
        for library in [
            "tokio_postgres::query",
            "rdkafka::client",
            "librdkafka",
            "hyper::proto::h1",
        ] {
            assert!(
                trace.would_enable(library, &Level::INFO)
                    && !trace.would_enable(library, &Level::DEBUG),
                "{library}"
            );
        }
        assert!(!filter(LevelFilter::ERROR).would_enable("tokio_postgres", &Level::INFO));
    }
}
