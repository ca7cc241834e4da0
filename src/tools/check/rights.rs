//! The rights on schema `walpost`, and those that `walpost init` lacks. All are reported at once, so that
//! one request to each administrator is enough.

use crate::{
    base::{
        finding::Findings,
        fix::{Fix, FixId, RunAs},
    },
    postgres::{
        admin::server_settings::{Owner, ServerSettings},
        client::quote::ident,
        slot::{
            facts::{Names, SlotFacts},
            publication::create_publication,
        },
    },
};

pub fn check(
    facts: &SlotFacts,
    server_settings: &ServerSettings,
    role: &str,
    names: &Names,
    findings: &mut Findings,
) {
    match facts.schema_version {
        None => schema(server_settings, role, findings),
        Some(_) => schema_tables(&server_settings.denied, &ident(role), findings),
    }
    let are_there = facts.tables.iter().all(|found| found.table.is_some());
    if !facts.state.is_created() && facts.publication.is_none() && are_there {
        publication(facts, server_settings, names, findings);
    }
}

fn schema_tables(denied: &[String], role: &str, findings: &mut Findings) {
    let (id, subject) = ("schema.rights", "schema walpost");
    if denied.is_empty() {
        let message = format!("{subject}: role {role} reads and writes its tables");
        return findings.pass(id, subject, message);
    }
    let denied = denied.join(", ");
    let message = format!("{subject}: role {role} may not read and write {denied}");
    let grants = format!(
        "GRANT USAGE ON SCHEMA walpost TO {role}; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL \
         TABLES IN SCHEMA walpost TO {role}; GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA walpost TO {role}"
    );
    let fix = Fix::steps(FixId::GrantSchema).sql(RunAs::SchemaOwner, grants);
    findings.fail(id, subject, message, fix);
}

fn schema(server_settings: &ServerSettings, role: &str, findings: &mut Findings) {
    let (id, subject) = ("schema.rights", "schema walpost");
    let user = ident(role);
    match server_settings.schema {
        Some(true) => findings.pass(
            id,
            subject,
            format!("schema walpost: role {user} may create its tables"),
        ),
        Some(false) => {
            let message =
                format!("schema walpost exists, and role {user} may not create tables in it");
            let fix = Fix::steps(FixId::TakeOverSchema).sql(
                RunAs::Superuser,
                format!("ALTER SCHEMA walpost OWNER TO {user}"),
            );
            findings.fail(id, subject, message, fix);
        }
        None if server_settings.creates => {
            let message = format!("schema walpost: role {user} may create it");
            findings.pass(id, subject, message);
        }
        None => {
            let message = format!("role {user} may not create schema walpost");
            let fix = Fix::steps(FixId::CreateSchema).sql(
                RunAs::Superuser,
                format!("CREATE SCHEMA walpost AUTHORIZATION {user}"),
            );
            findings.fail(id, subject, message, fix);
        }
    }
}

/// The owner of the tables creates it, who needs a right on the database for that.
fn publication(
    facts: &SlotFacts,
    server_settings: &ServerSettings,
    names: &Names,
    findings: &mut Findings,
) {
    let name = &names.publication;
    let owners = &server_settings.owners;
    let is_ours = owners.iter().all(|owner| owner.is_us);
    if is_ours && server_settings.creates {
        let message = format!("publication {name}: `walpost init` may create it");
        findings.pass("publication.there", name, message);
        return;
    }
    let statement = create_publication(names, Some(facts));
    match owners.as_slice() {
        [
            Owner {
                name: owner,
                creates,
                ..
            },
        ] => {
            let owner = ident(owner);
            if !creates {
                let database = ident(&facts.database);
                let message = format!(
                    "role {owner}, which owns {}, may not create a publication in database {database}",
                    names.listed()
                );
                let fix = Fix::steps(FixId::GrantCreatePublication)
                    .sql(
                        RunAs::DatabaseOwner,
                        format!("GRANT CREATE ON DATABASE {database} TO {owner}"),
                    )
                    .text("; you can revoke it once the publication exists");
                findings.fail("publication.rights", name, message, fix);
            }
            if is_ours {
                return;
            }
            let message = format!("publication {name} is missing, and role {owner} must create it");
            findings.fail(
                "publication.there",
                name,
                message,
                Fix::steps(FixId::CreatePublication).sql(RunAs::TableOwner, statement),
            );
        }
        _ => {
            let message = format!(
                "publication {name} is missing, and only a superuser can create it: its tables have several owners"
            );
            findings.fail(
                "publication.rights",
                name,
                message,
                Fix::steps(FixId::CreatePublication).sql(RunAs::Superuser, statement),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        base::finding::Level,
        postgres::slot::facts::tests::{good, names},
    };

    fn missing(
        schema: Option<bool>,
        creates: bool,
        owners: serde_json::Value,
    ) -> Vec<(String, String)> {
        let server_settings = json!({
            "wal_level": "logical", "max_replication_slots": 10, "slots": 0, "wal_sender_timeout": 60000, "is_sender_timeout_ours": false,
            "denied": [], "keyless": [], "public_messages": [], "changes": [], "moving": [],
            "creates": creates, "schema": schema, "owners": owners
        });
        let server_settings = serde_json::from_value(server_settings).unwrap();
        let mut bare = good();
        for absent in ["publication", "record", "schema_version"] {
            bare[absent] = serde_json::Value::Null;
        }
        let bare: SlotFacts = serde_json::from_value(bare).unwrap();
        let mut findings = Findings::default();
        check(&bare, &server_settings, "walpost", &names(), &mut findings);
        let wrong = findings
            .found()
            .iter()
            .filter(|one| one.level == Level::Fail);
        wrong
            .map(|one| (one.id.to_owned(), one.fix.clone().unwrap_or_default()))
            .collect()
    }

    #[test]
    fn every_right_that_init_lacks_is_told_at_once_with_its_statement() {
        let owner = |is_us: bool, creates: bool| json!([{"name": "shop", "is_us": is_us, "creates": creates}]);
        assert_eq!(missing(None, true, owner(true, true)), []);
        assert_eq!(missing(Some(true), true, owner(true, true)), []);
        let all = missing(None, false, owner(false, false));
        let ids: Vec<_> = all.iter().map(|(id, _)| id.as_str()).collect();
        assert_eq!(
            ids,
            ["schema.rights", "publication.rights", "publication.there"]
        );
        assert_eq!(all[0].1, "`CREATE SCHEMA walpost AUTHORIZATION walpost`");
        assert!(all[1].1.contains("TO shop`"), "{all:?}");
        assert!(all[2].1.contains("CREATE PUBLICATION"), "{all:?}");
        // Our own tables, and the schema is made: one right is enough.
        let one = missing(Some(true), false, owner(true, false));
        assert_eq!(one.len(), 1);
        assert_eq!(one[0].0, "publication.rights");
        assert_eq!(
            missing(Some(false), true, owner(true, true))[0].0,
            "schema.rights"
        );
    }
}
