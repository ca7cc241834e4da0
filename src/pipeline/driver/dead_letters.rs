//! Dead letters that must be known before rows are read: asked for and waited for.

use anyhow::anyhow;

use super::Driver;
use crate::{
    core::{
        OwnDeadLetters,
        dead_letter::{
            model::Owner,
            requests::{Reply, Request, RequestError},
        },
        wal::position::Lsn,
    },
    error::Failure,
};

impl Driver {
    /// What must be known before the stream is read from `confirmed` on. `repeats_to`: rows that were read
    /// from a table come again up to there.
    pub async fn load_letters(
        &mut self,
        owner: Owner,
        confirmed: Lsn,
        repeats_to: Option<Lsn>,
    ) -> Result<OwnDeadLetters, Failure> {
        let request = Request::Load {
            confirmed,
            repeats_to,
        };
        match self.writer.request_now(owner.clone(), request).await {
            Ok(Reply::Loaded(loaded)) => Ok(OwnDeadLetters {
                owner,
                loaded: *loaded,
            }),
            Ok(_) => Err(Failure::Passing(anyhow!(
                "internal error: the reply does not match the request"
            ))),
            Err(RequestError::Passing(error, _)) => Err(Failure::Passing(
                error.context("cannot read walpost.dead_letter"),
            )),
            // Our locks went with a connection whose end is not seen yet.
            Err(RequestError::Fenced) => Err(Failure::Passing(anyhow!(
                "another publisher took over slot {} before the stream started",
                self.config.postgres.slot
            ))),
        }
    }
}
