//! Where each value of the configuration came from, for people.

use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    layers::Source,
    variables::{OUTSIDE, Variable},
};
use crate::os::env::Setting;

/// Kafka properties that hold no secret and explain a login that fails. Any other may hold one.
const HARMLESS: [&str; 3] = ["security.protocol", "sasl.mechanism", "sasl.mechanisms"];

/// Every value of the tree of file and variables.
pub fn settings(root: &DeTable, source: &Source, variables: &[Variable]) -> Vec<Setting> {
    let mut walk = Walk {
        source,
        variables,
        path: Vec::new(),
        found: Vec::new(),
    };
    walk.table(root);
    walk.found
}

struct Walk<'a> {
    source: &'a Source<'a>,
    variables: &'a [Variable<'a>],
    path: Vec<String>,
    found: Vec<Setting>,
}

impl Walk<'_> {
    fn table(&mut self, table: &DeTable) {
        for (key, value) in table.iter() {
            self.path.push(key.get_ref().to_string());
            self.value(value);
            self.path.pop();
        }
    }

    fn value(&mut self, value: &Spanned<DeValue<'_>>) {
        let is_table = |value: &Spanned<DeValue<'_>>| value.get_ref().is_table();
        match value.get_ref() {
            DeValue::Table(table) => self.table(table),
            DeValue::Array(items) if !items.is_empty() && items.iter().all(is_table) => {
                for (number, item) in items.iter().enumerate() {
                    self.path.push(number.to_string());
                    self.value(item);
                    self.path.pop();
                }
            }
            scalar => {
                let setting = Setting {
                    key: self.path.join("."),
                    value: Some(text(scalar)).filter(|text| !self.is_secret(text)),
                    from: self.origin(value),
                };
                self.found.push(setting);
            }
        }
    }

    fn is_secret(&self, value: &str) -> bool {
        let path: Vec<&str> = self.path.iter().map(String::as_str).collect();
        match path.as_slice() {
            ["postgres", "url"] | ["consumer", _, "url"] | ["consumer", _, "headers", ..] => true,
            ["postgres", "password_command"] | ["kafka", "token", "command"] => true,
            ["rabbitmq", "url"] => true,
            ["registry", "proxy"] | ["consumer", _, "proxy"] => true,
            ["registry", "url" | "password" | "token"] => true,
            ["kafka", "properties", name] => !HARMLESS.contains(name),
            [.., key] if key.ends_with("_file") => crate::net::tls::may_be_content(value),
            _ => false,
        }
    }

    fn origin(&self, value: &Spanned<DeValue<'_>>) -> String {
        match value.span() {
            OUTSIDE => {
                let mut variables = self.variables.iter().rev();
                let variable = variables.find(|variable| self.path.starts_with(&variable.path));
                variable
                    .map_or("the environment", |variable| variable.name)
                    .into()
            }
            span => self.source.place(span.start),
        }
    }
}

fn text(value: &DeValue) -> String {
    match value {
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(truth) => truth.to_string(),
        DeValue::Datetime(time) => time.to_string(),
        DeValue::Array(items) => {
            let items: Vec<_> = items.iter().map(|item| text(item.get_ref())).collect();
            format!("[{}]", items.join(", "))
        }
        DeValue::Table(_) => "{}".into(),
    }
}
