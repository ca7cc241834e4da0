//! The report of `walpost status` as text for people.
//!
//! The first lines have what needs a person, the gravest first, each with the next command ([`lead`]).
//! Figures follow ([`publisher`](mod@publisher), [`consumer`]). Without `--verbose`, a figure is shown
//! only if it explains a trouble or is one of the few that an operator always wants.

mod consumer;
mod lead;
mod publisher;
mod rows;

pub use self::rows::Layout;
use super::{Report, consumers::ConsumerReport};

/// Returns the report on a publisher, and on the consumers of its configuration.
pub fn publisher(report: &Report, layout: Layout) -> String {
    let concerns = lead::of_publisher(report);
    let is_calm = concerns.is_empty() && report.status.ready == Some(true);
    let mut paragraphs = vec![
        lead::publisher_rows(report, concerns).render(layout),
        publisher::rows(report, is_calm).render(layout),
    ];
    paragraphs.extend(consumer::paragraphs(&report.consumers, layout));
    paragraphs.join("\n\n")
}

/// Returns the report on a configuration that has only consumers.
pub fn consumers(reports: &[ConsumerReport], layout: Layout) -> String {
    let mut paragraphs = vec![lead::consumer_rows(reports).render(layout)];
    paragraphs.extend(consumer::paragraphs(reports, layout));
    paragraphs.join("\n\n")
}
