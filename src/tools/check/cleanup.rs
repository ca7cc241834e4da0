//! Whether published rows can be removed from a table.

use tokio_postgres::Client;

use super::within;
use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, RunAs},
    },
    config::{Config, Outbox},
    postgres::{
        admin::{
            catalogue::refusing_trigger,
            privileges::{may_delete, unreadable_sequence},
        },
        client::quote::ident,
        outbox::{
            cleanup::{
                Limits, find_foreign_key,
                hold::{self, Hold},
                vacuum::{self, Advice},
            },
            order_by::fixes::add_index,
            table::{Order, OutboxTable},
        },
    },
};

pub struct Cleaned<'a> {
    pub name: &'a str,
    pub outbox: &'a Outbox,
    pub table: &'a OutboxTable,
    pub role: &'a str,
    /// The slot has never published the table.
    pub is_new: bool,
}

impl Cleaned<'_> {
    pub async fn check(&self, client: &Client, config: &Config, findings: &mut Findings) {
        let name = self.name;
        self.check_rights(client, findings).await;
        match within(find_foreign_key(client, name)).await {
            Ok(None) => {}
            Ok(Some(why)) => findings.error("cleanup.foreign_key", name, &why),
            Err(error) => self.unread("cleanup.foreign_key", "foreign keys", &error, findings),
        }
        self.check_triggers(client, findings).await;
        if self.table.order_by.order != Order::Indexed {
            let column = ident(&self.outbox.order_by);
            let (message, fix) = match self.table.order_by.order {
                Order::There => (
                    format!("table {name}: no B-tree index begins with {column}, so each pass of clean-up reads the whole table"),
                    add_index(self.table),
                ),
                _ => (
                    format!("table {name}: without order_by each pass of clean-up reads the whole table"),
                    "set `order_by` in its `[[outbox]]` to an indexed column that increases with each row".into(),
                ),
            };
            findings.warn("cleanup.index", name, message, fix);
        }
        match within(vacuum::find_late_autovacuum(client, name)).await {
            Ok(None) => {}
            Ok(Some(Advice { why, fix })) => {
                let message = format!("table {name}: {why}, and they take space until then");
                let fix = Fix::steps(FixId::TuneAutovacuum).sql(RunAs::TableOwner, fix);
                findings.warn("cleanup.vacuum", name, message, fix);
            }
            Err(error) => self.unread("cleanup.vacuum", "autovacuum", &error, findings),
        }
        let keep = config.keep(self.outbox);
        if keep > config.dead_letters.keep_resolved {
            let message = format!(
                "table {name}: its rows stay longer than ignored dead letters, so `walpost replay` would publish an ignored event"
            );
            let fix = "set `dead_letters.keep_resolved` to at least `cleanup.keep`";
            findings.warn("cleanup.keep", name, message, fix);
        }
        self.check_hold(client, config, findings).await;
        self.check_sequence(client, findings).await;
    }

    fn unread(&self, id: &'static str, what: &str, error: &anyhow::Error, findings: &mut Findings) {
        let what = format!("the {what} of table {}", self.name);
        findings.unread(id, self.name, &what, error);
    }

    async fn check_rights(&self, client: &Client, findings: &mut Findings) {
        let (name, id) = (self.name, "cleanup.rights");
        let role = ident(self.role);
        match within(may_delete(client, name)).await {
            Ok(true) => {
                let message = format!("table {name}: role {role} may remove rows");
                findings.pass(id, name, message);
            }
            Ok(false) => {
                let message =
                    format!("table {name}: role {role} may not remove rows, so clean-up fails");
                let fix = Fix::steps(FixId::GrantCleanup).sql(
                    RunAs::TableOwner,
                    format!("GRANT SELECT, DELETE ON {name} TO {role}"),
                );
                findings.fail(id, name, message, fix);
            }
            Err(error) => findings.error(id, name, &error),
        }
    }

    async fn check_triggers(&self, client: &Client, findings: &mut Findings) {
        let (name, id) = (self.name, "cleanup.trigger");
        match within(refusing_trigger(client, name)).await {
            Ok(None) => {}
            Ok(Some(trigger)) => {
                let message = format!(
                    "table {name}: trigger {} refuses or skips a DELETE, so clean-up cannot remove rows",
                    ident(&trigger)
                );
                let fix =
                    "let its function return OLD for a DELETE, or set `cleanup.mode = \"none\"`";
                findings.warn(id, name, message, fix);
            }
            Err(error) => self.unread(id, "triggers", &error, findings),
        }
    }

    async fn check_hold(&self, client: &Client, config: &Config, findings: &mut Findings) {
        let Outbox {
            table, order_by, ..
        } = self.outbox;
        let limits = Limits::of(config, self.outbox);
        // Other findings cover a missing schema and the state of our own slot. The first pass
        // records the coverage where order_by rises.
        let hold = hold::find(client, table, order_by, &limits, &config.postgres.slot);
        match hold.await.map_err(anyhow::Error::from) {
            Ok(None | Some(Hold::NoSlot | Hold::OwnSlot(..) | Hold::Unrecorded(_))) => {}
            Err(_) if self.is_new => {}
            Err(error) => self.unread("cleanup.held_back", "clean-up", &error, findings),
            Ok(Some(hold)) => {
                let message = format!("table {}: {}", self.name, hold.cause());
                // Only a change of the configuration ends this one.
                if hold == Hold::WhereMayChange {
                    findings.fail("cleanup.held_back", self.name, message, &hold.fix());
                } else {
                    findings.warn("cleanup.held_back", self.name, message, &hold.fix());
                }
            }
        }
    }

    /// Marks record the sequence's value, which gives the age of rows after a rewrite.
    async fn check_sequence(&self, client: &Client, findings: &mut Findings) {
        let (name, column) = (self.name, &self.outbox.order_by);
        if self.table.order_by.order == Order::None {
            return;
        }
        let sequence = within(unreadable_sequence(client, name, column)).await;
        if let Err(error) = &sequence {
            self.unread("cleanup.sequence", "sequence", error, findings);
        }
        if let Ok(Some(sequence)) = sequence {
            let role = ident(self.role);
            let message = format!(
                "table {name}: role {role} may not read sequence {sequence}, so each rewrite of the table, as by pg_repack, starts `keep` again"
            );
            let fix = Fix::steps(FixId::GrantCleanupSequence).sql(
                RunAs::TableOwner,
                format!("GRANT SELECT ON SEQUENCE {sequence} TO {role}"),
            );
            findings.warn("cleanup.sequence", name, message, fix);
        }
    }
}
