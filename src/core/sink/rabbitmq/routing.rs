//! The templates that give a record its exchange, its routing key, and the properties for a reply.
//!
//! They read the record and not the row, so a stored dead letter is routed like a new event.

use crate::core::{
    record::{
        mapper::Record,
        topic_template::{Part, Template},
    },
    sink::Fault,
};

/// The most bytes of a short string of AMQP, such as a routing key or a header's name.
pub const SHORT_STRING: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Literal(String),
    Topic,
    Key,
    Header(String),
    /// Written `{name?}`. It is empty if the header is NULL.
    OptionalHeader(String),
}

impl Piece {
    fn name(&self) -> &str {
        match self {
            Piece::Literal(_) => "",
            Piece::Topic => "topic",
            Piece::Key => "key",
            Piece::Header(name) | Piece::OptionalHeader(name) => name,
        }
    }

    fn value<'a>(&'a self, record: &'a Record<'_>) -> Option<&'a [u8]> {
        match self {
            Piece::Literal(text) => Some(text.as_bytes()),
            Piece::Topic => Some(record.topic.as_bytes()),
            Piece::Key => record.key,
            Piece::Header(name) => record.headers.get(name),
            Piece::OptionalHeader(name) => Some(record.headers.get(name).unwrap_or_default()),
        }
    }
}

#[derive(Clone, Debug)]
pub struct RouteTemplate {
    /// The key in `[rabbitmq]`, for messages.
    name: &'static str,
    pieces: Vec<Piece>,
}

impl RouteTemplate {
    fn parse(name: &'static str, text: &str) -> Result<Self, (&'static str, String)> {
        let piece = |part: &Part| match part {
            Part::Literal(text) => Piece::Literal(text.clone()),
            Part::Column(name) if name == "topic" => Piece::Topic,
            Part::Column(name) if name == "key" => Piece::Key,
            Part::Column(name) => match name.strip_suffix('?') {
                Some(name) => Piece::OptionalHeader(name.into()),
                None => Piece::Header(name.clone()),
            },
        };
        let mut pieces = Vec::new();
        if !text.is_empty() {
            let template = Template::parse(text).map_err(|error| (name, error.to_string()))?;
            pieces.extend(template.parts().iter().map(piece));
        }
        let template = RouteTemplate { name, pieces };
        let literals = template.show_with("", |_| String::new());
        if literals.len() > SHORT_STRING || literals.contains(char::is_control) {
            let why = format!("may have {SHORT_STRING} bytes at most, and no control characters");
            return Err((name, why));
        }
        Ok(template)
    }

    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns whether the records of one topic can have different values.
    pub fn varies(&self) -> bool {
        self.uses_key() || self.headers().next().is_some()
    }

    pub fn uses_key(&self) -> bool {
        self.pieces.contains(&Piece::Key)
    }

    pub fn uses_topic(&self) -> bool {
        self.pieces.contains(&Piece::Topic)
    }

    pub fn headers(&self) -> impl Iterator<Item = &str> {
        self.pieces.iter().filter_map(|piece| match piece {
            Piece::Header(name) | Piece::OptionalHeader(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns the value for a topic. Other placeholders stay as they are written.
    pub fn show(&self, topic: &str) -> String {
        self.show_with(topic, |name| format!("{{{name}}}"))
    }

    /// Returns the value for a topic, with the result of `other` for each other placeholder.
    pub fn show_with(&self, topic: &str, other: impl Fn(&str) -> String) -> String {
        let text = |piece: &Piece| match piece {
            Piece::Literal(text) => text.clone(),
            Piece::Topic => topic.to_owned(),
            Piece::Key => other("key"),
            Piece::Header(name) | Piece::OptionalHeader(name) => other(name),
        };
        self.pieces.iter().map(text).collect()
    }

    /// Replaces the content of `to` with the record's value. `code` is that of the fault.
    fn render(
        &self,
        record: &Record<'_>,
        code: &'static str,
        to: &mut String,
    ) -> Result<(), Fault> {
        to.clear();
        for piece in &self.pieces {
            let name = piece.name();
            let value = piece.value(record);
            let value =
                value.ok_or_else(|| self.fault(code, format_args!("{{{name}}} is NULL")))?;
            if to.len() + value.len() > SHORT_STRING {
                return Err(self.fault(
                    code,
                    format_args!("it would be longer than AMQP's {SHORT_STRING} bytes"),
                ));
            }
            if value.contains(&0) {
                return Err(self.fault(code, format_args!("{{{name}}} has a zero byte")));
            }
            let text = std::str::from_utf8(value);
            to.push_str(
                text.map_err(|_| self.fault(code, format_args!("{{{name}}} is not UTF-8")))?,
            );
        }
        Ok(())
    }

    /// The same for a property, which is empty if a placeholder is NULL.
    fn render_property(&self, record: &Record<'_>, to: &mut String) -> Result<(), Fault> {
        if self
            .pieces
            .iter()
            .any(|piece| piece.value(record).is_none())
        {
            to.clear();
            return Ok(());
        }
        self.render(record, "header_invalid", to)
    }

    #[cold]
    fn fault(&self, code: &'static str, why: std::fmt::Arguments<'_>) -> Fault {
        let text = format!("rabbitmq.{} cannot be made for it: {why}", self.name);
        Fault::event(code, text)
    }
}

/// The values of the templates for one record. Each is a short string; an empty property is not sent.
#[derive(Default)]
pub struct MessageAddress {
    pub exchange: String,
    pub routing_key: String,
    pub correlation_id: String,
    pub reply_to: String,
}

#[derive(Clone, Debug)]
pub struct Routing {
    pub exchange: RouteTemplate,
    pub routing_key: RouteTemplate,
    pub correlation_id: RouteTemplate,
    pub reply_to: RouteTemplate,
}

impl Routing {
    /// The error is the key that is at fault, and why.
    pub fn parse(
        exchange: &str,
        routing_key: &str,
        correlation_id: &str,
        reply_to: &str,
    ) -> Result<Self, (&'static str, String)> {
        if exchange.is_empty() && routing_key.is_empty() {
            let why = "is empty, but the default exchange needs the name of a queue here";
            return Err(("routing_key", why.into()));
        }
        Ok(Routing {
            exchange: RouteTemplate::parse("exchange", exchange)?,
            routing_key: RouteTemplate::parse("routing_key", routing_key)?,
            correlation_id: RouteTemplate::parse("correlation_id", correlation_id)?,
            reply_to: RouteTemplate::parse("reply_to", reply_to)?,
        })
    }

    /// Replaces the content of `to` with the record's values.
    pub fn render(&self, record: &Record<'_>, to: &mut MessageAddress) -> Result<(), Fault> {
        let code = "route_invalid";
        self.exchange.render(record, code, &mut to.exchange)?;
        self.routing_key.render(record, code, &mut to.routing_key)?;
        self.correlation_id
            .render_property(record, &mut to.correlation_id)?;
        self.reply_to.render_property(record, &mut to.reply_to)
    }

    /// Returns whether the records of one topic can take different routes.
    pub fn varies(&self) -> bool {
        self.exchange.varies() || self.routing_key.varies()
    }
}
