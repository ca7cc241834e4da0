//! Finds the privileges that a consumer's role lacks, and builds the `GRANT` statements for them. That
//! matters if another role owns schema `walpost` or the handler's function or table.

use std::collections::BTreeMap;

use tokio_postgres::Client;

use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, RunAs},
    },
    config::consumer::From,
    consume::{
        consumer::{Consumer, TableMode, Target},
        store::statement::statement,
    },
    postgres::client::quote::ident,
};

const WRITE: &[&str] = &["SELECT", "INSERT", "UPDATE"];
const CHANGE: &[&str] = &["SELECT", "INSERT", "UPDATE", "DELETE"];

/// The values of `is_required`.
const REQUIRED: bool = true;
const FOR_OPERATOR: bool = false;

/// The privileges that a role lacks.
pub struct MissingGrants {
    /// Events or dead letters cannot be applied without one of them. The others are for an operator's actions.
    pub is_required: bool,
    pub fix: Fix,
}

/// One privilege that a role lacks.
struct Missing {
    /// The object as `GRANT` names it.
    object: String,
    privilege: String,
    is_required: bool,
}

impl Missing {
    fn is_in_schema_walpost(&self) -> bool {
        let name = self.object.trim_start_matches("FUNCTION ");
        name == "SCHEMA walpost" || name.starts_with("walpost.")
    }
}

/// Returns what the role of this connection lacks, if anything. `role` is its name.
pub async fn find_missing(
    client: &Client,
    role: &str,
    consumer: &Consumer,
) -> anyhow::Result<Option<MissingGrants>> {
    let missing = query_missing(client, consumer).await?;
    Ok(build_grants(&missing, role, RunAs::SchemaOwner))
}

async fn query_missing(client: &Client, consumer: &Consumer) -> anyhow::Result<Vec<Missing>> {
    let (mut schemas, mut names, mut privileges, mut required) = (vec![], vec![], vec![], vec![]);
    let mut want = |schema, name, wanted: &[&'static str], is_required: bool| {
        for privilege in wanted {
            schemas.push(schema);
            names.push(name);
            privileges.push(*privilege);
            required.push(is_required);
        }
    };
    want("walpost", "meta", &["SELECT"], REQUIRED);
    want("walpost", "consumer_position", WRITE, REQUIRED);
    want(
        "walpost",
        "inbox",
        &["SELECT", "INSERT", "DELETE"],
        REQUIRED,
    );
    want("walpost", "consumer_dead_letter", CHANGE, REQUIRED);
    want("walpost", "consumer_release", &["EXECUTE"], REQUIRED);
    if consumer.parser.version.is_some() {
        want("walpost", "consumer_version", CHANGE, REQUIRED);
    }
    // Only `from = "latest"` records a first attempt, but each first start of a topic deletes that record.
    if consumer.queue.is_some() {
        want("walpost", "consumer_subscription", WRITE, REQUIRED);
    } else if consumer.from == From::Latest {
        want("walpost", "consumer_first_start", CHANGE, REQUIRED);
    } else {
        let wanted = &["SELECT", "DELETE"];
        want("walpost", "consumer_first_start", wanted, REQUIRED);
    }
    match &consumer.target {
        Target::Function(it) => want(it.schema.as_str(), it.name.as_str(), &["EXECUTE"], REQUIRED),
        Target::Table(it) if it.mode == TableMode::State => {
            want(
                it.name.schema.as_str(),
                it.name.name.as_str(),
                CHANGE,
                REQUIRED,
            );
            want("walpost", "consumer_scope", WRITE, REQUIRED);
        }
        Target::Table(it) => want(
            it.name.schema.as_str(),
            it.name.name.as_str(),
            &["SELECT", "INSERT"],
            REQUIRED,
        ),
        // Handler `http` records there which scope's ids it sends without a longer name.
        Target::Service => want("walpost", "consumer_scope", WRITE, REQUIRED),
    }
    want("walpost", "inbox", &["UPDATE"], FOR_OPERATOR);
    want("walpost", "audit_log", &["SELECT", "INSERT"], FOR_OPERATOR);
    want("walpost", "consumer_replay", &["EXECUTE"], FOR_OPERATOR);
    want("walpost", "consumer_ignore", &["EXECUTE"], FOR_OPERATOR);
    // The statement returns a row for each missing privilege, and adds `USAGE` on the schemas. It skips objects
    // that do not exist.
    let find = statement!(
        "check/missing_privileges",
        schemas,
        names,
        privileges,
        required
    );
    let mut missing = Vec::new();
    for row in find.query(client).await? {
        missing.push(Missing {
            object: row.try_get("object")?,
            privilege: row.try_get("privilege")?,
            is_required: row.try_get("is_required")?,
        });
    }
    Ok(missing)
}

fn build_grants(missing: &[Missing], role: &str, owner: RunAs) -> Option<MissingGrants> {
    let mut by_object = BTreeMap::<&str, Vec<&str>>::new();
    for one in missing {
        let privileges = by_object.entry(&one.object).or_default();
        privileges.push(&one.privilege);
    }
    let is_required = missing.iter().any(|one| one.is_required);
    let role = ident(role);
    let grants = by_object.iter().map(|(object, privileges)| {
        format!("GRANT {} ON {object} TO {role};", privileges.join(", "))
    });
    let fix = Fix::steps(FixId::GrantConsumer)
        .text("let their owner run ")
        .sql(owner, grants.collect::<Vec<_>>().join(" "));
    (!missing.is_empty()).then_some(MissingGrants { is_required, fix })
}

/// Adds a finding of `walpost check` for each owner who must grant something. Returns `false` if the role lacks a required privilege. If the query
/// fails, it reports that and returns `true`, so that the other checks still run.
pub async fn check(
    client: &Client,
    role: &str,
    consumer: &Consumer,
    findings: &mut Findings,
) -> bool {
    const ID: &str = "consumer.privileges";
    let name = &consumer.name;
    let missing = match query_missing(client, consumer).await {
        Ok(missing) => missing,
        Err(error) => {
            findings.error(ID, name, &error);
            return true;
        }
    };
    let is_sufficient = !missing.iter().any(|one| one.is_required);
    let (of_walpost, of_handler): (Vec<_>, Vec<_>) =
        missing.into_iter().partition(Missing::is_in_schema_walpost);
    for (missing, owner, objects) in [
        (of_walpost, RunAs::SchemaOwner, "objects of schema walpost"),
        (of_handler, RunAs::TableOwner, "the handler's objects"),
    ] {
        let Some(grants) = build_grants(&missing, role, owner) else {
            continue;
        };
        let lacks = format!("consumer {name}: role {role} lacks privileges on {objects}");
        if grants.is_required {
            findings.fail(ID, name, lacks, grants.fix);
        } else {
            let message = format!("{lacks} that only replay, ignore and --accept-gap need");
            findings.warn(ID, name, message, grants.fix);
        }
    }
    is_sufficient
}
