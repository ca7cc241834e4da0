//! The I/O half of schemas: it runs the lookups of `core::record::schemas` against a registry or a
//! folder, and finds the schemas of records by their ids. It registers nothing, and must not import
//! `postgres`, `sink` or `pipeline`.

mod api;
mod by_id;
pub mod folder;
mod subject;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::bail;
use futures_util::{StreamExt as _, stream};
use jiff::Timestamp;
use tokio::{
    runtime::Handle,
    task::{block_in_place, spawn_blocking},
};

use self::{api::Api, by_id::ById, subject::Subject};
use crate::{
    base::{command_line::CommandLine, problem::Problem},
    codec::{self, Schema},
    config::Config,
    core::{
        Now,
        record::{
            mapper::Mapper,
            row::{Origin as ReadFrom, OutboxRow},
            schemas::{
                PENDING,
                cache::{Answer, Failure, Kind, Lookup, MAX_RUNNING},
                rule::Origin,
            },
        },
        wal::position::{Lsn, PgTime, Position},
    },
};

/// Where schemas come from. Clones share connections and the schemas that were found by id.
#[derive(Clone)]
pub struct Source {
    api: Arc<Api>,
    by_id: Arc<ById>,
}

impl Source {
    /// Opens no connection.
    pub fn new(config: &Config) -> Self {
        Source {
            api: Arc::new(Api::new(config.registry.clone())),
            by_id: Arc::default(),
        }
    }

    /// Returns the registry's URL, which has no secret.
    pub fn url(&self) -> &str {
        self.api.url()
    }

    /// Returns a shell command that registers a file as the subject's next version. It has no login.
    pub fn register_command(&self, subject: &str, format: codec::Format) -> CommandLine {
        let (kind, file) = match format {
            codec::Format::Avro => ("AVRO", "schema.avsc"),
            codec::Format::Protobuf => ("PROTOBUF", "schema.proto"),
            codec::Format::JsonSchema => ("JSON", "schema.json"),
        };
        CommandLine::new("jq -Rs")
            .value(format!("{{schemaType: \"{kind}\", schema: .}}"))
            .words(file)
            .words("| curl -H 'Content-Type: application/json' -d @-")
            .quoted(self.api.versions_url(subject))
    }

    /// Returns the words that name the registry's proxy, if it has one.
    pub fn describe_route(&self) -> String {
        self.api.describe_route()
    }

    /// Verifies the registry's address and the login.
    pub async fn reach(&self) -> Result<(), Failure> {
        self.api.reach().await
    }

    pub async fn look_up(&self, lookup: Lookup) -> Answer {
        let result = match &lookup.rule.origin {
            Origin::Registry {
                format,
                options,
                ignores_encryption,
            } => {
                let subject = Subject {
                    api: &self.api,
                    lookup: &lookup,
                    format: *format,
                    options,
                    ignores_encryption: *ignores_encryption,
                };
                subject.fetch().await
            }
            Origin::Folder(path) => {
                let (path, name) = (path.clone(), folder::name(&lookup.subject, &lookup.version));
                compiling(move || folder::load(&path, &name).map(Arc::new)).await
            }
        };
        Answer { lookup, result }
    }

    /// Runs the lookups side by side, and returns their answers in the same order.
    pub async fn look_up_all(&self, lookups: Vec<Lookup>) -> Vec<Answer> {
        let answers: Vec<_> = lookups.into_iter().map(|it| self.look_up(it)).collect();
        stream::iter(answers).buffered(MAX_RUNNING).collect().await
    }

    /// Returns the schema with this id, from memory if it was found before. An id is unique only in
    /// a context, which the registry finds by the record's `subject`. Cancel-safe.
    pub async fn by_id(&self, id: u32, subject: Option<&Arc<str>>) -> Result<Schema, Failure> {
        self.by_id.get(&self.api, id, subject).await
    }

    /// Gives a command's mapper the schemas of this row. Blocks if it has to fetch them, and fails
    /// if the registry or the folder cannot be read. The mapper reports any other failure.
    pub fn load(&self, mapper: &mut Mapper, row: &OutboxRow<'_>) -> anyhow::Result<()> {
        // Each round gets an answer for the key's schema or the value's, or makes room for it.
        while lacks_schema(mapper, row)? {
            self.fetch_wanted(mapper);
        }
        Ok(())
    }

    /// Fetches the schemas of many rows side by side, so that [`Self::load`] finds them in the mapper. Blocks.
    pub fn prefetch(&self, mapper: &mut Mapper, mut rows: Vec<OutboxRow<'_>>) {
        while !rows.is_empty() {
            rows.retain(|row| lacks_schema(mapper, row).unwrap_or(false));
            self.fetch_wanted(mapper);
        }
    }

    /// Runs the next lookups that the mapper's rows have asked for. Blocks unless there are none.
    fn fetch_wanted(&self, mapper: &mut Mapper) {
        let schemas = mapper.schemas_mut();
        let lookups = schemas.lookups(now(), 0, Duration::MAX);
        if lookups.is_empty() {
            return;
        }
        for answer in wait(self.look_up_all(lookups)) {
            // For `to_json`: the id alone could lead to a schema of another context.
            let versions = answer.result.iter().flat_map(|found| found.versions());
            for encoder in versions.filter_map(|version| version.encoder.as_ref()) {
                self.by_id
                    .put(encoder.id(), None, Ok(encoder.schema().clone()));
            }
            schemas.on_answer(now(), answer);
        }
    }

    /// Returns the JSON of a value in the wire format, or `None` if it is none or cannot be decoded.
    /// Blocks, and fails if the registry is down.
    pub fn to_json(&self, value: &[u8]) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(id) = codec::schema_id(value) else {
            return Ok(None);
        };
        let mut json = Vec::new();
        match wait(self.by_id(id, None)) {
            Ok(schema) => Ok(schema.decode(value, &mut json).ok().map(|_| json)),
            Err(failure) if failure.kind == Kind::Unavailable => Err(failure.into()),
            Err(_) => Ok(None),
        }
    }
}

/// Returns whether the row waits for a lookup, which the mapper has then noted. Fails if the registry or the
/// folder cannot be read.
fn lacks_schema(mapper: &mut Mapper, row: &OutboxRow<'_>) -> anyhow::Result<bool> {
    if row.shape.mapping.schemas.is_none() {
        return Ok(false);
    }
    let nowhere = Position {
        commit: Lsn::ZERO,
        ordinal: 0,
    };
    let mapped = mapper.record(row, ReadFrom::Stream, nowhere, PgTime::new(0));
    match mapped.err() {
        Some(why) if why.code == Kind::Unavailable.code() => bail!("{why}"),
        why => Ok(why.is_some_and(|why| why.code == PENDING)),
    }
}

fn now() -> Now {
    Now {
        instant: Instant::now(),
        time: Timestamp::now(),
    }
}

fn wait<T>(work: impl Future<Output = T>) -> T {
    block_in_place(|| Handle::current().block_on(work))
}

/// Runs work on a schema off the runtime's threads. A panic of a parser is that schema's failure.
async fn compiling<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let failed = |error| {
        Err(Kind::Invalid.because(Problem::without_fix(format!(
            "a schema cannot be read: {error}"
        ))))
    };
    spawn_blocking(work).await.unwrap_or_else(failed)
}
