//! `walpost resume`: lifts the halt that a failed event has caused, so that the publisher continues.

use crate::{
    base::error::Stop,
    config::Config,
    os::env::Env,
    postgres::{
        client::{conninfo::ConnInfo, sql},
        slot::{
            diagnosis::fit_to_run, facts::Names, halt::Halt, health::initialised,
            query::query_facts, store::SlotStore, timeline::History,
        },
    },
};

pub struct Report {
    pub slot: String,
    /// The halt that was lifted, if there was one.
    pub halt: Option<Halt>,
    /// A failure of the slot or its publication, which still stops the publisher.
    pub obstacle: Option<Stop>,
}

pub async fn resume(config: &Config, env: &Env) -> anyhow::Result<Report> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let client = sql::connect(&info, "walpost:resume").await?;
    let mut facts = query_facts(&client, &names, &info.user).await?;
    History::complete_or_warn(&info, &mut facts).await;
    initialised(&facts, &names)?;
    let halt = SlotStore::new(&client, &names.slot).lift_halt().await?;
    Ok(Report {
        obstacle: fit_to_run(&facts, &names).err(),
        slot: names.slot,
        halt,
    })
}
