//! The keys of `[rabbitmq]` that send a table's events where the application's own relay sent them.
//!
//! Their templates read headers, so each column that they need is added to key `additional`.

use std::fmt::Write as _;

use super::{GUESSED, Table, library, plain};
use crate::{
    base::toml_string::toml_string,
    config::{Config, Outbox, RabbitMq},
    core::{
        record::{
            column_types::Form,
            mapping::{Additional, Format, Missing, Placement},
        },
        sink::rabbitmq::message::CONTENT_TYPE,
    },
    postgres::admin::catalogue::Described,
};

/// The ends of the names of such columns, as `plain` writes them.
const EXCHANGE_NAMES: [&str; 2] = ["exchange", "exchangename"];
const ROUTING_KEY_NAMES: [&str; 2] = ["routingkey", "routekey"];

fn is_named(column: &Described, ends: &[&str]) -> bool {
    let name = plain(&column.name);
    column.form == Form::Text && ends.iter().any(|end| name.ends_with(end))
}

pub fn is_routing_key(column: &Described) -> bool {
    is_named(column, &ROUTING_KEY_NAMES)
}

/// Where a key of `[rabbitmq]` gets its value from.
enum ValueSource {
    /// A column or a path.
    Column(String),
    /// With the comment that explains it.
    Constant {
        value: &'static str,
        why: &'static str,
    },
}

/// What a table says about its messages.
struct TableRoute {
    exchange: Option<ValueSource>,
    routing_key: Option<ValueSource>,
    correlation_id: Option<ValueSource>,
    reply_to: Option<ValueSource>,
}

impl TableRoute {
    fn of(table: &Table) -> Self {
        let spelled = |name: &str| library::spelled(table, name);
        let named = |ends: &[&str]| {
            let columns = table.columns.iter().filter(|it| is_named(it, ends));
            // `exchange` is surer than `reply_exchange`.
            columns.map(|it| it.name.clone()).min_by_key(String::len)
        };
        let has_values = |name: &String| table.contents.get(name).is_none_or(|it| it.values > 0);
        let mut route = TableRoute {
            exchange: named(&EXCHANGE_NAMES)
                .filter(has_values)
                .map(ValueSource::Column),
            routing_key: named(&ROUTING_KEY_NAMES).map(ValueSource::Column),
            correlation_id: spelled("correlation_id").map(ValueSource::Column),
            reply_to: spelled("reply_to").map(ValueSource::Column),
        };
        match library::recognise(table).map(|recipe| recipe.library) {
            // Its `RabbitMqMessageSendContext` always stores the exchange, and the others if they are set.
            Some("MassTransit") => {
                let sampled = |path: &str| spelled(path).filter(|path| table.holds(path));
                route.exchange = spelled("Properties->RMQ-Exchange").map(ValueSource::Column);
                route.routing_key = spelled("Properties->RMQ-RoutingKey").map(ValueSource::Column);
                route.reply_to = sampled("Properties->RMQ-ReplyTo").map(ValueSource::Column);
            }
            Some("CAP") => {
                route.exchange = Some(ValueSource::Constant {
                    value: "cap.default.router",
                    why: "CAP's default; it appends a Version other than v1, as in cap.default.router.v2",
                });
                route.routing_key = spelled("Name").map(ValueSource::Column);
            }
            _ => {}
        }
        // An empty routing key only suits the exchanges that the rows name.
        if route.exchange.is_none() {
            route
                .routing_key
                .take_if(|it| matches!(it, ValueSource::Column(name) if !has_values(name)));
        }
        route
    }
}

pub struct RouteProposal {
    additional: Vec<Additional>,
    /// The lines below `[rabbitmq]`.
    keys: String,
    changes_route: bool,
}

impl RouteProposal {
    /// Returns `None` for Kafka. `proposed` are the additional columns of the proposed mapping. The
    /// user's own keys and columns stay.
    pub fn new(
        config: &Config,
        outbox: &Outbox,
        table: &Table,
        proposed: &[Additional],
    ) -> Option<Self> {
        let section = config.rabbitmq.as_ref()?;
        let defaults = RabbitMq::default();
        let route = TableRoute::of(table);
        let own = outbox
            .additional
            .iter()
            .filter(|it| table.has(&it.column) || it.missing == Missing::Ignore);
        let is_new = |one: &&Additional| own.clone().all(|own| own.name() != one.name());
        let mut proposal = RouteProposal {
            additional: own
                .clone()
                .chain(proposed.iter().filter(is_new))
                .cloned()
                .collect(),
            keys: String::new(),
            changes_route: false,
        };
        // In another format the body is not what the column describes.
        if let Some(column) =
            library::spelled(table, "content_type").filter(|_| outbox.format == Format::Raw)
        {
            proposal
                .additional
                .retain(|it| it.column != column || it.alias != "Content-Type");
            proposal.add_header(CONTENT_TYPE, column);
        }
        let has_route = route.exchange.is_some() || route.routing_key.is_some();
        if has_route && section.exchange == defaults.exchange {
            proposal.add_route_key("exchange", route.exchange, table);
        }
        if has_route && section.routing_key == defaults.routing_key {
            proposal.add_route_key("routing_key", route.routing_key, table);
        }
        if let Some(source) = route
            .correlation_id
            .filter(|_| section.correlation_id.is_empty())
        {
            proposal.add_key("correlation_id", source);
        }
        if let Some(source) = route.reply_to.filter(|_| section.reply_to.is_empty()) {
            proposal.add_key("reply_to", source);
        }
        if proposal.changes_route && config.outbox.len() > 1 {
            proposal.keys += "# these settings apply to all tables, so one with another route needs a publisher of its own\n";
        }
        Some(proposal)
    }

    fn add_route_key(&mut self, key: &str, source: Option<ValueSource>, table: &Table) {
        let Some(source) = source else {
            let _ = writeln!(
                self.keys,
                "# no row names its {key}: set `{key}` to the one that your queues are bound with"
            );
            return;
        };
        if key == "exchange" && matches!(&source, ValueSource::Column(name) if table.has_gaps(name))
        {
            let _ = writeln!(
                self.keys,
                "# some sampled rows have no {key}: an empty one means the default exchange, and NULL makes a dead letter"
            );
        }
        self.changes_route = true;
        self.add_key(key, source);
    }

    fn add_key(&mut self, key: &str, source: ValueSource) {
        let _ = match source {
            ValueSource::Column(column) => {
                // The application may have a header named `exchange`, which this one would replace.
                let header = format!("amqp_{key}");
                self.add_header(&header, column);
                // A message for a fanout exchange needs no routing key.
                let optional = if key == "routing_key" { "?" } else { "" };
                writeln!(self.keys, "{key} = \"{{{header}{optional}}}\"{GUESSED}")
            }
            ValueSource::Constant { value, why } => {
                writeln!(self.keys, "{key} = {}{GUESSED}: {why}", toml_string(value))
            }
        };
    }

    fn add_header(&mut self, name: &str, column: String) {
        let mut known = self.additional.iter();
        if !known.any(|it| it.placement == Placement::Header && it.name() == name) {
            self.additional.push(Additional {
                column,
                placement: Placement::Header,
                alias: name.into(),
                missing: Missing::Error,
                last_step: None,
            });
        }
    }

    /// Returns whether it has another exchange or routing key than the configuration.
    pub fn changes_route(&self) -> bool {
        self.changes_route
    }

    /// Returns the lines of key `additional`, if it has a column.
    pub fn additional(&self) -> String {
        if self.additional.is_empty() {
            return String::new();
        }
        let entries: String = self.additional.iter().map(entry).collect();
        format!("additional = [\n{entries}]\n")
    }

    /// Replaces key `additional` in the lines below `[[outbox]]`.
    pub fn amend(&self, block: &str) -> String {
        let lines = block.split_inclusive('\n');
        let block: String = lines
            .filter(|line| !line.starts_with("additional = "))
            .collect();
        block.replacen(
            "\n[outbox.columns]\n",
            &format!("\n{}[outbox.columns]\n", self.additional()),
            1,
        )
    }

    /// Returns the section, to be appended to the proposal, or nothing if it has no line.
    pub fn section(&self) -> String {
        if self.keys.is_empty() {
            return String::new();
        }
        format!(
            "\n# and set these settings in the section that has your broker's url:\n[rabbitmq]\n{}",
            self.keys.trim_end()
        )
    }
}

fn entry(one: &Additional) -> String {
    let placement = match one.placement {
        Placement::Header => "header",
        Placement::Envelope => "envelope",
        Placement::Partition => "partition",
    };
    let mut entry = format!(
        "  {{ column = {}, placement = \"{placement}\"",
        toml_string(&one.column)
    );
    if !one.alias.is_empty() && one.alias != one.column {
        let _ = write!(entry, ", as = {}", toml_string(&one.alias));
    }
    if one.missing == Missing::Ignore {
        entry += ", missing = \"ignore\"";
    }
    entry + " },\n"
}
