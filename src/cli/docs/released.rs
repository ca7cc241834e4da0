//! The names and anchors that releases have offered. Installed alert rules and users' runbooks contain them.

use super::Page;

/// The page and anchor that a release named, and where that section is. An empty anchor means the whole page.
#[rustfmt::skip]
const MOVED_SECTIONS: &[(Page, &str, Page, &str)] = &[
    (Page::Cleanup, "what-to-know", Page::Cleanup, "when-no-rows-are-deleted"),
    (Page::Cleanup, "when-nothing-goes", Page::Cleanup, "when-no-rows-are-deleted"),
    (Page::Consume, "watch-it", Page::Consume, "monitoring"),
    (Page::Operations, "kafka-and-rabbitmq", Page::Limits, "kafka-and-rabbitmq"),
    (Page::Operations, "resources", Page::Limits, "resources"),
    (Page::Operations, "see-how-it-is", Page::Operations, "check-the-status"),
    (Page::Operations, "when-only-you-can-help", Page::Operations, "when-the-publisher-pauses"),
];

/// Returns the page and the anchor that a link leads to, which differ from the link's if the section has moved.
pub fn resolve(page: Page, anchor: &str) -> (Page, &str) {
    let mut moved = MOVED_SECTIONS.iter();
    let found = moved.find(|(old_page, old_anchor, ..)| (*old_page, *old_anchor) == (page, anchor));
    found.map_or((page, anchor), |&(_, _, page, anchor)| (page, anchor))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Command, docs::Document};

    /// Add the new pages with each release, and never remove one.
    const NAMES: &str = "any-table architecture backup benchmarks cleanup clients commands concepts configuration \
        connections consume consume-failures consume-rabbitmq consume-several dead-letters debezium \
        delayed development exactly-once failover find guarantees guide http incidents install \
        kubernetes libraries limits metrics move operations page performance personal-data platforms \
        produce projections rabbitmq records recovery requests schema-types schemas shards testing \
        tutorial";

    /// The runbooks in the alert rules of all releases.
    const RUNBOOKS: &[&str] = &[
        "docs/cleanup.md#what-to-know",
        "docs/cleanup.md#when-no-rows-are-deleted",
        "docs/cleanup.md#when-nothing-goes",
        "docs/consume.md#monitoring",
        "docs/consume.md#watch-it",
        "docs/consume.md#when-an-event-fails",
        "docs/consume/consume.md#monitoring",
        "docs/consume/consume.md#when-an-event-fails",
        "docs/dead-letters.md#later-events-of-the-same-key",
        "docs/dead-letters.md#repair-then-publish",
        "docs/delayed.md#when-events-are-held-up",
        "docs/exactly-once.md#doubts",
        "docs/how-to/delayed.md#when-events-are-held-up",
        "docs/how-to/exactly-once.md#doubts",
        "docs/incidents.md#kafka-doesnt-accept-events",
        "docs/incidents.md#nothing-is-published",
        "docs/incidents.md#the-server-answers-slowly-or-something-is-locked",
        "docs/incidents.md#the-slot-fills-up",
        "docs/incidents.md#the-slot-is-lost",
        "docs/operate/cleanup.md#when-no-rows-are-deleted",
        "docs/operate/dead-letters.md#later-events-of-the-same-key",
        "docs/operate/dead-letters.md#repair-then-publish",
        "docs/operate/incidents.md#kafka-doesnt-accept-events",
        "docs/operate/incidents.md#nothing-is-published",
        "docs/operate/incidents.md#the-server-answers-slowly-or-something-is-locked",
        "docs/operate/incidents.md#the-slot-fills-up",
        "docs/operate/incidents.md#the-slot-is-lost",
        "docs/operate/operations.md#check-the-status",
        "docs/operate/operations.md#start-and-stop",
        "docs/operate/operations.md#when-the-publisher-pauses",
        "docs/operate/recovery.md#during-a-backfill",
        "docs/operations.md#check-the-status",
        "docs/operations.md#see-how-it-is",
        "docs/operations.md#start-and-stop",
        "docs/operations.md#when-only-you-can-help",
        "docs/operations.md#when-the-publisher-pauses",
        "docs/performance.md#settings",
        "docs/recovery.md#during-a-backfill",
        "docs/reference/performance.md#settings",
    ];

    fn parse(argument: &str) -> Document {
        let cli = Cli::try_parse_from(["walpost", "docs", argument]).expect(argument);
        let Command::Docs {
            page: Some(document),
        } = cli.command
        else {
            panic!("{argument} names no document");
        };
        document
    }

    #[test]
    fn each_released_name_and_path_names_its_page() {
        for name in NAMES.split(' ') {
            for argument in [name.to_owned(), format!("docs/{name}.md")] {
                let is_found =
                    matches!(parse(&argument), Document::Page(page) if page.name() == name);
                assert!(is_found, "{argument}");
            }
        }
    }

    #[test]
    fn each_released_runbook_prints_a_section() {
        for runbook in RUNBOOKS {
            // A whole page begins with a single `#`.
            assert!(parse(runbook).render().starts_with("##"), "{runbook}");
        }
    }

    #[test]
    fn each_moved_section_exists() {
        for (_, _, page, anchor) in MOVED_SECTIONS {
            let section = crate::cli::docs::sections::find(page.text(), anchor);
            assert!(anchor.is_empty() || section.is_some(), "{page:?}: {anchor}");
        }
    }
}
