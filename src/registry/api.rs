//! The reading calls of Confluent's schema registry, and what their failures mean.
//! <https://docs.confluent.io/platform/current/schema-registry/develop/api.html>

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION, HeaderValue},
};
use percent_encoding::utf8_percent_encode;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::compiling;
use crate::{
    base::{problem::Problem, uri::RESERVED},
    codec::{Format, MAX_REFERENCES, MAX_SCHEMA_BYTES, Purpose, Reference, Schema},
    config::Registry,
    core::record::schemas::cache::{Failure, Kind},
    net::http_client::{Client, Response},
    os::{env::Secret, text_file},
};

/// In bytes. A schema is longer as a JSON string.
const LONGEST_ANSWER: usize = 4 * MAX_SCHEMA_BYTES;

/// Of the registry's own message, in characters.
const LONGEST_MESSAGE: usize = 200;

/// The registry's codes for an unknown subject, version and schema, and for an invalid version.
const NOT_FOUND: [u32; 4] = [40401, 40402, 40403, 42202];

pub struct Api {
    settings: Registry,
    client: Client,
}

#[derive(Deserialize)]
pub struct Version {
    pub id: u32,
    pub version: u32,
    #[serde(flatten)]
    pub text: Text,
    #[serde(rename = "ruleSet")]
    rule_set: Option<RuleSet>,
}

impl Version {
    /// Iterates over the enabled rules of its data contract.
    pub fn rules(&self) -> impl Iterator<Item = &ContractRule> {
        let sets = self.rule_set.iter();
        let lists = sets.flat_map(|it| [&it.domain_rules, &it.encoding_rules, &it.migration_rules]);
        let rules = lists.flatten().flatten();
        rules.filter(|rule| rule.disabled != Some(true))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuleSet {
    domain_rules: Option<Vec<ContractRule>>,
    encoding_rules: Option<Vec<ContractRule>>,
    migration_rules: Option<Vec<ContractRule>>,
}

#[derive(Deserialize)]
pub struct ContractRule {
    name: Option<String>,
    /// Selects the code that executes it, such as `CEL`, `ENCRYPT` or `ENCRYPT_PAYLOAD`.
    #[serde(rename = "type")]
    executor: Option<String>,
    disabled: Option<bool>,
}

impl ContractRule {
    pub fn name(&self) -> String {
        one_line(self.name.as_deref().unwrap_or("without a name"))
    }

    pub fn encrypts(&self) -> bool {
        let executor = self.executor.as_deref().unwrap_or_default();
        executor.to_ascii_uppercase().contains("ENCRYPT")
    }
}

/// A schema as it is registered.
#[derive(Deserialize)]
pub struct Text {
    schema: String,
    /// With its context, unless that is the default one.
    subject: Option<String>,
    #[serde(rename = "schemaType")]
    schema_type: Option<String>,
    references: Option<Vec<Link>>,
}

impl Text {
    /// Adds the context of the subject that was asked for, if the answer names none.
    fn asked_as(mut self, subject: &str) -> Text {
        if self.subject.as_deref().and_then(context).is_none() {
            self.subject = Some(subject.into());
        }
        self
    }

    /// Takes the references. A plain name is one of this schema's context.
    fn take_links(&mut self) -> Vec<Link> {
        let own = self.subject.as_deref().and_then(context);
        let mut links = self.references.take().unwrap_or_default();
        for link in links.iter_mut().filter(|it| context(&it.subject).is_none()) {
            link.subject.insert_str(0, own.unwrap_or_default());
        }
        links
    }

    /// A missing type means Avro, but some registries leave out every type.
    fn format(&self) -> Option<Format> {
        if self.schema_type.is_some() {
            return Format::from_schema_type(self.schema_type.as_deref());
        }
        Some(
            match serde_json::from_str::<serde_json::Value>(&self.schema) {
                Ok(json) if json.get("$schema").is_some() => Format::JsonSchema,
                Err(_) if !self.schema.trim_start().starts_with(['{', '[']) => Format::Protobuf,
                _ => Format::Avro,
            },
        )
    }
}

#[derive(Deserialize)]
struct Link {
    name: String,
    subject: String,
    /// -1 is the latest.
    version: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Refusal {
    error_code: u32,
    message: String,
}

impl Api {
    pub fn new(settings: Registry) -> Self {
        let client = Client::new(settings.client_settings());
        Api { settings, client }
    }

    pub fn url(&self) -> &str {
        self.settings.url.trim_end_matches('/')
    }

    pub fn describe_route(&self) -> String {
        let route = self
            .url()
            .parse()
            .map(|url| self.client.describe_route(&url));
        route.unwrap_or_default()
    }

    pub async fn reach(&self) -> Result<(), Failure> {
        // The answer is short, and needs no right on any subject.
        let types = self.get::<Vec<String>>("schemas/types").await?;
        let not_found = || self.unavailable("it has no /schemas/types", "correct `registry.url`");
        types.map(drop).ok_or_else(not_found)
    }

    /// Returns where the subject's versions are registered.
    pub fn versions_url(&self, subject: &str) -> String {
        let name = utf8_percent_encode(subject, RESERVED);
        format!(
            "{}/subjects/{name}/versions",
            self.url().trim_end_matches('/')
        )
    }

    /// An empty `version` is the latest.
    pub async fn version(&self, subject: &str, version: &str) -> Result<Version, Failure> {
        self.version_with(subject, version, "").await
    }

    /// Returns the numbers of the versions that are not deleted.
    pub async fn versions(&self, subject: &str) -> Result<Vec<u32>, Failure> {
        let name = utf8_percent_encode(subject, RESERVED);
        let numbers = self.get(&format!("subjects/{name}/versions")).await?;
        Ok(numbers.unwrap_or_default())
    }

    async fn version_with(
        &self,
        subject: &str,
        version: &str,
        query: &str,
    ) -> Result<Version, Failure> {
        let name = utf8_percent_encode(subject, RESERVED);
        let number = if version.is_empty() {
            "latest"
        } else {
            version
        };
        let path = format!("subjects/{name}/versions/{number}{query}");
        let found = self.get(&path).await?.map(|found: Version| Version {
            text: found.text.asked_as(subject),
            ..found
        });
        found.ok_or_else(|| {
            let what = match version {
                "" => format!("subject {subject}"),
                _ => format!("version {version} of subject {subject}"),
            };
            Kind::Missing.because(Problem::new(
                format!("registry {} has no {what}", self.url()),
                ": ",
                "register it",
            ))
        })
    }

    /// Returns a schema for decoding. With a `subject` the registry looks in the context that has it.
    pub async fn schema(&self, id: u32, subject: Option<&str>) -> Result<Schema, Failure> {
        let (path, mut text) = (format!("schemas/ids/{id}"), None);
        if let Some(subject) = subject {
            let name = utf8_percent_encode(subject, RESERVED);
            let response = self.send(&format!("{path}?subject={name}")).await?;
            // The producer may use other subjects, and the login may have no right on this one.
            let status = response.status;
            if !status.is_client_error() || status == StatusCode::TOO_MANY_REQUESTS {
                text = self.read(response)?;
            }
        }
        if text.is_none() {
            text = self.get(&path).await?;
        }
        let Some(text) = text else {
            return Err(Kind::Missing.because(Problem::new(
                format!("registry {} has no schema with id {id}", self.url()),
                ": ",
                "set `registry.url` to the producer's registry",
            )));
        };
        self.compile(Purpose::Decoding, text, &format!("the schema with id {id}"))
            .await
    }

    /// Fetches all that the schema refers to, and compiles it. `title` names it in messages.
    pub async fn compile(
        &self,
        purpose: Purpose,
        mut text: Text,
        title: &str,
    ) -> Result<Schema, Failure> {
        let title = title.to_owned();
        let fix = match purpose {
            Purpose::Encoding => "register another version",
            Purpose::Decoding => "have the producer send the event with another schema",
        };
        let invalid = move |why: &str| {
            Kind::Invalid.because(Problem::new(
                format!("{title} cannot be used: {why}"),
                "; ",
                fix,
            ))
        };
        let format = text.format();
        let format = format.ok_or_else(|| invalid("it is not Avro, Protobuf or JSON Schema"))?;
        let (mut links, schema) = (text.take_links(), text.schema);
        let (mut references, mut bytes) = (Vec::<Reference>::new(), schema.len());
        // Nearer references come first, so they win if two have the same name.
        while !links.is_empty() {
            for link in std::mem::take(&mut links) {
                if references.iter().any(|known| known.name == link.name) {
                    continue;
                }
                if references.len() >= MAX_REFERENCES || bytes > MAX_SCHEMA_BYTES {
                    return Err(invalid(&format!(
                        "it has more than {MAX_REFERENCES} references or {MAX_SCHEMA_BYTES} bytes"
                    )));
                }
                let version = (link.version > 0).then(|| link.version.to_string());
                // Records outlive the versions that their schema refers to.
                let query = version.as_ref().map_or("", |_| "?deleted=true");
                let mut found = match self
                    .version_with(&link.subject, &version.unwrap_or_default(), query)
                    .await
                {
                    Err(failure) if failure.kind == Kind::Missing => {
                        let (name, subject) = (&link.name, &link.subject);
                        let why = format!("its reference {name} to subject {subject} is missing");
                        return Err(invalid(&why));
                    }
                    found => found?.text,
                };
                bytes += found.schema.len();
                links.extend(found.take_links());
                references.push(Reference {
                    name: link.name,
                    text: found.schema,
                });
            }
        }
        compiling(move || {
            Schema::compile_for(purpose, format, &schema, &references)
                .map_err(|why| invalid(&why.to_string()))
        })
        .await
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Failure> {
        self.read(self.send(path).await?)
    }

    /// Returns `None` only if the registry itself says that it has no such thing. Any other 404 is
    /// that of a wrong path or of a proxy.
    fn read<T: DeserializeOwned>(&self, response: Response) -> Result<Option<T>, Failure> {
        const LOGIN: &str = "correct the login in [registry], or let it read the subject";
        const ADDRESS: &str = "correct `registry.url`, with the path of Confluent's API";
        let status = response.status;
        let body = response.body.map_err(|why| {
            let why =
                format!("its answer broke off, or has more than {LONGEST_ANSWER} bytes ({why})");
            self.unavailable(&why, "see its log")
        })?;
        if status.is_success() {
            let foreign = |_| self.unavailable("its answer is not that of a registry", ADDRESS);
            return serde_json::from_slice(&body).map(Some).map_err(foreign);
        }
        let refusal: Refusal = serde_json::from_slice(&body).unwrap_or_default();
        if status.is_client_error() && NOT_FOUND.contains(&refusal.error_code) {
            return Ok(None);
        }
        let why = match one_line(&refusal.message).as_str() {
            "" => format!("it answers {status}"),
            message => format!("it answers {status} ({message})"),
        };
        let fix = match status.as_u16() {
            401 | 403 => LOGIN,
            500.. if self.settings.proxy.is_some() => {
                "see its log, and that of `registry.proxy`, which may have answered in its place"
            }
            429 | 500.. => "see its log",
            _ => ADDRESS,
        };
        Err(self.unavailable(&why, fix))
    }

    async fn send(&self, path: &str) -> Result<Response, Failure> {
        let fix = || self.client.advice(self.url());
        let failed = |why: anyhow::Error, fix: &str| self.unavailable(&format!("{why:#}"), fix);
        let mut request = Request::get(format!("{}/{path}", self.url())).header(
            ACCEPT,
            "application/vnd.schemaregistry.v1+json, application/json",
        );
        let login = self.login();
        if let Some(login) = login.map_err(|why| failed(why, "correct the login in [registry]"))? {
            request = request.header(AUTHORIZATION, login);
        }
        let request = request.body(Default::default());
        let request = request.map_err(|why| failed(why.into(), &fix()))?;
        let limit = self.settings.timeout;
        match timeout(limit, self.client.send(request, LONGEST_ANSWER)).await {
            Ok(response) => response.map_err(|why| failed(why, &fix())),
            Err(_) => {
                let why = format!("no answer within {} s", limit.as_secs_f64());
                Err(self.unavailable(&why, &fix()))
            }
        }
    }

    fn login(&self) -> anyhow::Result<Option<HeaderValue>> {
        let it = &self.settings;
        let text = if let Some(token) = secret(&it.token, &it.token_file, "registry.token_file")? {
            format!("Bearer {token}")
        } else if let Some(password) =
            secret(&it.password, &it.password_file, "registry.password_file")?
        {
            let pair = format!("{}:{password}", it.username);
            format!("Basic {}", STANDARD.encode(pair))
        } else {
            return Ok(None);
        };
        let value = HeaderValue::from_str(&text);
        let mut value = value.context("the token has a control character")?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    fn unavailable(&self, why: &str, fix: &str) -> Failure {
        Kind::Unavailable.because(Problem::new(
            format!("cannot read registry {}: {why}", self.url()),
            "; ",
            fix,
        ))
    }
}

/// Returns the `:.team:` of `:.team:orders`.
fn context(subject: &str) -> Option<&str> {
    let end = subject.strip_prefix(":.")?.find(':')?;
    Some(&subject[..end + 3])
}

/// Makes a text of the registry fit into a message.
fn one_line(text: &str) -> String {
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(LONGEST_MESSAGE).collect()
}

/// Reads a file each time, so that a secret can be replaced while walpost runs.
fn secret(
    value: &Option<Secret>,
    file: &Option<PathBuf>,
    key: &str,
) -> anyhow::Result<Option<String>> {
    let read = |file: &Path| {
        let text = text_file::read_secret(file, key)?;
        anyhow::Ok(text_file::first_line(&text).to_owned())
    };
    match value {
        Some(value) => Ok(Some(value.reveal().to_owned())),
        None => file.as_deref().map(read).transpose(),
    }
}
