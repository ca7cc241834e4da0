//! Makes the schema of a subject ready for encoding: its message, the rules of its data contract,
//! and the earlier versions that a payload may get instead.

use std::sync::Arc;

use super::api::{Api, Version};
use crate::{
    base::problem::Problem,
    codec::{Encoder, Format, Options, Purpose},
    core::record::schemas::{
        cache::{Failure, Kind, Loaded, Lookup},
        rule,
    },
};

/// This many versions before the latest are tried for a payload that does not fit it.
const MAX_EARLIER: usize = 20;

/// A lookup in the registry, with the settings of its table.
pub struct Subject<'a> {
    pub api: &'a Api,
    pub lookup: &'a Lookup,
    pub format: Format,
    pub options: &'a Options,
    pub ignores_encryption: bool,
}

impl Subject<'_> {
    pub async fn fetch(&self) -> Result<Arc<Loaded>, Failure> {
        let Lookup { subject, rule, .. } = self.lookup;
        let found = self.api.version(subject, &self.lookup.version).await?;
        let mut numbers = Vec::new();
        if matches!(rule.version, rule::Version::NewestFitting) {
            numbers = self.api.versions(subject).await?;
            numbers.retain(|number| *number < found.version);
            numbers.sort_unstable_by(|a, b| b.cmp(a));
            numbers.truncate(MAX_EARLIER);
        }
        let title = self.title(&found);
        self.refuse_encryption(&found)?;
        let is_current = |it: &&Arc<Loaded>| it.title == title && it.earlier_numbers == numbers;
        if let Some(known) = self.lookup.known.as_ref().filter(is_current) {
            return Ok(known.clone());
        }
        let mut latest = self.load(found, self.options.clone()).await?;
        let message = latest.encoder.as_ref().and_then(Encoder::message);
        let options = Options {
            // The first message of an earlier version may be another one.
            message: message.filter(|_| rule.message.is_none()).map(Into::into),
            // Otherwise a faulty new field would be dropped, with all other new ones.
            drop_unknown_fields: false,
            ..self.options.clone()
        };
        for number in &numbers {
            match self.load_earlier(*number, options.clone()).await {
                Ok(earlier) => latest.earlier.push(earlier),
                Err(failure) if failure.kind == Kind::Unavailable => return Err(failure),
                // No event can be sent with that version.
                Err(_) => {}
            }
        }
        latest.earlier_numbers = numbers;
        Ok(Arc::new(latest))
    }

    fn title(&self, Version { id, version, .. }: &Version) -> String {
        let subject = &self.lookup.subject;
        format!("version {version} of subject {subject} (id {id})")
    }

    fn refuse_encryption(&self, found: &Version) -> Result<(), Failure> {
        match found.rules().find(|rule| rule.encrypts()) {
            Some(rule) if !self.ignores_encryption => Err(Kind::Encrypted.because(Problem::new(
                format!(
                    "{} cannot be used, as its rule {} encrypts events and walpost applies no \
                     rules",
                    self.title(found),
                    rule.name()
                ),
                ": ",
                "remove the rule, or send them in the clear with `encryption_rules = \"ignore\"` \
                 in [[outbox]]",
            ))),
            _ => Ok(()),
        }
    }

    async fn load_earlier(&self, number: u32, options: Options) -> Result<Loaded, Failure> {
        let number = number.to_string();
        let found = self.api.version(&self.lookup.subject, &number).await?;
        self.refuse_encryption(&found)?;
        self.load(found, options).await
    }

    async fn load(&self, found: Version, mut options: Options) -> Result<Loaded, Failure> {
        let Lookup { subject, rule, .. } = self.lookup;
        let (title, format) = (self.title(&found), self.format);
        let rules = found.rules().map(|rule| rule.name()).collect();
        let compiled = self.api.compile(Purpose::Encoding, found.text, &title);
        let schema = compiled.await?;
        if schema.format() != format {
            let (actual, key) = (schema.format(), &rule.key);
            return Err(Kind::Invalid.because(Problem::new(
                format!("{title} is {actual}, not {format}"),
                ": ",
                &format!("correct the format, or `{key}`"),
            )));
        }
        if options.message.is_none() {
            options.message = schema.message_of_subject(subject);
        }
        let encoder = Encoder::new(&schema, found.id, &options).map_err(|why| {
            Kind::Invalid.because(Problem::new(
                format!("{title} cannot be used: {why}"),
                "; ",
                "correct the [[outbox]], or register another version",
            ))
        })?;
        Ok(Loaded {
            rules,
            is_first_version: found.version <= 1,
            ..Loaded::new(title, schema, Some(encoder))
        })
    }
}
