//! `walpost skip`: passes one transaction that the server cannot decode or whose row does not fit into memory, after proving
//! that it is this one, that it fails, and that nothing unconfirmed lies before it.

use std::time::Duration;

use anyhow::Context as _;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;
use tokio_postgres::{Client, error::SqlState};

use super::{
    Say,
    apply::{admit, record_forced},
    plan::{
        Cost, Survey,
        skip::{Step, held, plan, refuse},
    },
};
use crate::{
    base::error::{Failure, Stop},
    config::{Config, Mode, mappings},
    core::{
        decode::{Decoded, Decoder},
        record::{column_types::Types, relations::Relations},
        wal::{pgoutput::message::StatusUpdate, position::Lsn},
    },
    dead_letters::operator::letter_order,
    os::memory::NoRoom,
    postgres::{
        admin::slot_position,
        client::{conninfo::ConnInfo, error::explain, server_error::ServerError, sql, tls},
        lock,
        outbox::columns::known_tables,
        replication::{
            connect,
            stream::{Stream, StreamMessage},
        },
        slot::{
            facts::{Names, SlotFacts},
            health::give_up_wal,
            query::{query_facts, query_facts_at_rest},
            store::{SkippedTransaction, SlotStore},
            timeline::History,
        },
    },
};

/// The server reads from the slot's restart position before it sends anything; a large backlog
/// takes its time.
const DECODE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long the server may take to let go of the slot after it failed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// What `--json` prints.
#[derive(Serialize)]
pub struct Passed {
    slot: String,
    transaction: Lsn,
    passed: bool,
    changes_decoded: u64,
    sqlstate: String,
    error: String,
    gives_up: Vec<Cost>,
}

/// `at`: the transaction's commit record.
pub async fn skip(
    config: &Config,
    info: &ConnInfo,
    (at, reason): (Lsn, &str),
    is_forced: bool,
    say: Say,
) -> anyhow::Result<Passed> {
    let (names, client) = (
        Names::of(config)?,
        sql::connect(info, "walpost:skip").await?,
    );
    let mut facts = query_facts_at_rest(&client, &names, &info.user).await?;
    History::default().complete(info, &mut facts).await?;
    let mut survey = Survey::default();
    if facts.repeats_to().is_some() {
        survey.letters = letter_order(&client, &names.slot).await.map_err(explain)?;
    }
    let plan = plan(&facts, &names, at, &survey)?;
    plan.admit(is_forced)?;
    let skip = Skip { names, client, at };
    // The stream has the slot's lock, which keeps publishers away until the last step.
    let (mut _stream, mut proof) = (None, None);
    for step in &plan.steps {
        match (step, &proof) {
            (Step::Prove, _) => {
                let (stream, proven) = skip.prove_and_lock(config, info, &facts).await?;
                (_stream, proof) = (stream, Some(proven));
            }
            (Step::Record, Some(proof)) => {
                admit(&plan, is_forced, say)?;
                record_forced(&skip.client, &facts, &skip.names.slot, &plan).await?;
                skip.record(facts.confirmed(), reason, proof).await?;
            }
            (Step::Advance, Some(_)) => skip.advance().await?,
            (_, None) => unreachable!("a plan begins with the proof"),
        }
    }
    let proof = proof.expect("a plan begins with the proof");
    let (slot, sqlstate) = (skip.names.slot, proof.code.code().to_owned());
    let sink = config.broker_title();
    let until = match config.cleanup.mode {
        Mode::Delete => ", before clean-up removes them (`cleanup.keep`)",
        Mode::None => "",
    };
    say(&format!(
        "slot {slot} skipped the transaction that commits at {at}: {} ({sqlstate}); recorded in walpost.audit_log. Insert its rows again if they are not in {sink}{until}",
        proof.message
    ))?;
    Ok(Passed {
        slot,
        transaction: at,
        passed: true,
        changes_decoded: proof.decoded,
        sqlstate,
        error: proof.message,
        gives_up: plan.costs,
    })
}

struct Skip {
    names: Names,
    client: Client,
    /// The transaction's commit record.
    at: Lsn,
}

/// Reading failed inside the transaction.
struct Proof {
    code: SqlState,
    message: String,
    /// The failure is ours, so the server holds the slot until the connection is closed.
    is_streaming: bool,
    /// Changes of it that came before.
    decoded: u64,
}

impl Skip {
    /// Returns the proof, and the stream if it is the one that has the slot's lock.
    async fn prove_and_lock(
        &self,
        config: &Config,
        info: &ConnInfo,
        facts: &SlotFacts,
    ) -> anyhow::Result<(Option<Stream<tls::Stream>>, Proof)> {
        // What `run` passes over unread proves nothing.
        let mut relations = Relations::new(mappings(config)?);
        relations.restart(known_tables(&self.client, facts).await?, Types::default());
        let start = facts.start().unwrap_or(Lsn::ZERO);
        let (stream, proof) = self
            .prove(info, start, relations, config.longest_message())
            .await?;
        if !proof.is_streaming {
            return Ok((Some(stream), proof));
        }
        drop(stream);
        self.lock_again().await?;
        let now = query_facts(&self.client, &self.names, &info.user).await?;
        if now.confirmed() != facts.confirmed() {
            return Err(self
                .refuse("a publisher has read the slot meanwhile")
                .into());
        }
        Ok((None, proof))
    }

    /// Reads from the slot without confirming anything. The first transaction with content has to be
    /// the one that is named, and has to fail.
    async fn prove(
        &self,
        info: &ConnInfo,
        start: Lsn,
        relations: Relations,
        longest_message: usize,
    ) -> anyhow::Result<(Stream<tls::Stream>, Proof)> {
        let mut connection = connect::connect(info, "walpost:skip").await?;
        let keys = lock::of_slot(&self.names.slot);
        if !lock::try_take(&mut connection, &keys).await? {
            let (holder, _) = lock::read_holder(&mut connection, &keys).await?;
            return Err(self.held(&holder).into());
        }
        connection
            .start_replication_at(&self.names.slot, &self.names.publication, start)
            .await?;
        let mut stream = connection.into_stream(longest_message);
        match timeout(DECODE_TIMEOUT, self.read(&mut stream, relations)).await {
            Ok(proof) => Ok((stream, proof?)),
            Err(_) => {
                let within = DECODE_TIMEOUT;
                Err(self
                    .refuse(&format!("the server did not reach it within {within:?}"))
                    .into())
            }
        }
    }

    /// Takes over the lock of a stream that was closed.
    async fn lock_again(&self) -> anyhow::Result<()> {
        let keys = lock::of_slot(&self.names.slot);
        if lock::queue_for(&self.client, &keys, RELEASE_TIMEOUT).await? {
            return Ok(());
        }
        Err(self.held("another session").into())
    }

    async fn read(
        &self,
        stream: &mut Stream<tls::Stream>,
        relations: Relations,
    ) -> anyhow::Result<Proof> {
        // The proof counts all changes, whether or not they are events, so it needs no mappings.
        let mut decoder = Decoder::new(Vec::new(), None);
        let mut decoded = 0;
        loop {
            let open = decoder.open_commit();
            let frame = match stream.next(true).await {
                Ok(StreamMessage::Frame(frame)) => frame,
                Ok(StreamMessage::Notice(_)) => continue,
                Err(Failure::Transient(error)) if open == Some(self.at) && error.is::<NoRoom>() => {
                    let NoRoom(bytes) = error.downcast()?;
                    return Ok(Proof {
                        code: SqlState::OUT_OF_MEMORY,
                        message: format!("not enough memory for a row of {bytes} bytes"),
                        is_streaming: true,
                        decoded,
                    });
                }
                Err(Failure::Transient(error)) => match (error.downcast::<ServerError>(), open) {
                    (Ok(error), Some(at)) if at == self.at && error.is_of_content() => {
                        return Ok(Proof {
                            code: error.code,
                            message: error.message,
                            is_streaming: false,
                            decoded,
                        });
                    }
                    (Ok(error), None) if error.is_of_content() => {
                        let why = format!(
                            "the server fails before it names the transaction ({error}), so other transactions could be skipped too. {}",
                            give_up_wal(&self.names)
                        );
                        return Err(self.refuse(&why).into());
                    }
                    (Ok(error), _) => return Err(error.into()),
                    (Err(error), _) => return Err(error),
                },
                Err(Failure::Fatal(stop)) => return Err(stop.into()),
            };
            match decoder.decode(&frame)?.decoded {
                Decoded::Keepalive { .. } => {
                    if open.is_none() && decoder.server_lsn() > self.at {
                        let why = "the slot has no such transaction of the publication";
                        return Err(self.refuse(why).into());
                    }
                    // Only a sign of life.
                    stream.confirm(&StatusUpdate {
                        received: Lsn::ZERO,
                        confirmed: None,
                        reply_requested: false,
                    });
                }
                Decoded::Begin { commit_lsn, .. } => {
                    if commit_lsn > self.at {
                        let why = format!("the next one in the slot commits at {commit_lsn}");
                        return Err(self.refuse(&why).into());
                    }
                }
                Decoded::Commit { .. } if open == Some(self.at) => {
                    let why = "it can be decoded: `walpost run` publishes it. If that lacks the memory, run this command under a lower memory limit";
                    return Err(self.refuse(why).into());
                }
                // PostgreSQL 14 sends transactions without content too.
                Decoded::Commit { .. } => {}
                Decoded::Relation { relation, .. } => {
                    stream.set_wanted(relation.id, relations.is_ours(&relation));
                }
                Decoded::Ignored => {}
                Decoded::Event(_) | Decoded::NoEvent { .. } => match open {
                    Some(at) if at < self.at => {
                        let why = format!(
                            "the one that commits at {at} comes before it and is not confirmed: let `walpost run` publish it first"
                        );
                        return Err(self.refuse(&why).into());
                    }
                    _ => decoded += 1,
                },
            }
        }
    }

    async fn record(
        &self,
        confirmed: Option<Lsn>,
        reason: &str,
        proof: &Proof,
    ) -> anyhow::Result<()> {
        let Names { slot, .. } = &self.names;
        let detail = json!({
            "slot": slot, "transaction": self.at, "reason": reason, "confirmed_lsn": confirmed,
            "changes_decoded": proof.decoded, "sqlstate": proof.code.code(), "error": proof.message,
        });
        let skipped = SkippedTransaction {
            commit: self.at,
            end: self.behind(),
            sqlstate: proof.code.code(),
            error: &proof.message,
            detail,
        };
        let written = SlotStore::new(&self.client, slot).skip_transaction(&skipped);
        let written = written.await.map_err(explain);
        written.context("cannot write to walpost.dead_letter and walpost.audit_log")
    }

    /// One byte into its commit record: the server leaves out transactions whose commit record begins
    /// before the slot's position, and the next one begins behind this record's end.
    fn behind(&self) -> Lsn {
        Lsn::new(self.at.bytes() + 1)
    }

    async fn advance(&self) -> anyhow::Result<()> {
        let slot = &self.names.slot;
        let advanced = slot_position::advance(&self.client, slot, self.behind(), RELEASE_TIMEOUT);
        advanced.await.with_context(|| {
            format!(
                "cannot advance slot {slot}, nothing was skipped, although walpost.dead_letter has an entry that says so: run `walpost skip` again"
            )
        })
    }

    fn refuse(&self, why: &str) -> Stop {
        refuse(&self.names.slot, self.at, why)
    }

    fn held(&self, by: &str) -> Stop {
        held(&self.names.slot, by)
    }
}
