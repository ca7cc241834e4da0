//! The files of a TLS client, and the context that its connections share.

use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::{Context as _, anyhow, ensure};
use openssl::{
    pkey::PKey,
    ssl::{SslConnector, SslContextBuilder},
    x509::{X509, store::X509StoreBuilder},
};

use crate::os::text_file;

/// One TLS context for many connections, because building one parses all authorities of the system.
#[derive(Clone, Debug, Default)]
pub struct SharedContext(Arc<Mutex<Option<BuiltContext>>>);

#[derive(Debug)]
struct BuiltContext {
    connector: SslConnector,
    versions: Vec<Option<FileVersion>>,
}

#[derive(Debug, PartialEq)]
struct FileVersion {
    inode: u64,
    size: u64,
    changed_at: (i64, i64),
}

impl SharedContext {
    /// Returns the context. It is built again once one of `files`, or the system's authorities, have changed.
    pub fn get<'a>(
        &self,
        files: impl IntoIterator<Item = &'a PathBuf>,
        build: impl FnOnce() -> anyhow::Result<SslConnector>,
    ) -> anyhow::Result<SslConnector> {
        let mut built = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let files = files.into_iter().cloned().chain(system_authorities());
        let versions: Vec<_> = files.map(|file| version_of(&file)).collect();
        if let Some(built) = built.as_ref().filter(|it| it.versions == versions) {
            return Ok(built.connector.clone());
        }
        let connector = build()?;
        *built = Some(BuiltContext {
            connector: connector.clone(),
            versions,
        });
        Ok(connector)
    }
}

fn version_of(file: &Path) -> Option<FileVersion> {
    let facts = fs::metadata(file).ok()?;
    Some(FileVersion {
        inode: facts.ino(),
        size: facts.size(),
        changed_at: (facts.ctime(), facts.ctime_nsec()),
    })
}

/// Returns the file and the folder in which OpenSSL looks for authorities.
fn system_authorities() -> [PathBuf; 2] {
    // The text is `OPENSSLDIR: "/usr/lib/ssl"`.
    let home = openssl::version::dir().split('"').nth(1);
    let home = Path::new(home.unwrap_or_default());
    [("SSL_CERT_FILE", "cert.pem"), ("SSL_CERT_DIR", "certs")]
        .map(|(variable, name)| env::var_os(variable).map_or_else(|| home.join(name), Into::into))
}

/// The keys `ca_file`, `cert_file` and `key_file` of one section of the configuration.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// Trusted instead of the system's authorities.
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

impl TlsFiles {
    pub fn iter(&self) -> impl Iterator<Item = &PathBuf> {
        let all = [&self.ca_file, &self.cert_file, &self.key_file];
        all.into_iter().flatten()
    }

    /// Reads the files into a context. Errors name the keys of `section`, if the files come from one.
    pub fn load(&self, section: Option<&str>, into: &mut SslContextBuilder) -> anyhow::Result<()> {
        let name = |key: &str| section.map_or("file".into(), |it| format!("{it}.{key}"));
        if let Some(file) = &self.ca_file {
            // A store of its own, because the builder's also trusts the system's authorities.
            let mut store = X509StoreBuilder::new()?;
            for certificate in read_certificates(&name("ca_file"), file)? {
                store.add_cert(certificate)?;
            }
            into.set_cert_store(store.build());
        }
        let (Some(cert_file), Some(key_file)) = (&self.cert_file, &self.key_file) else {
            return Ok(());
        };
        let mut chain = read_certificates(&name("cert_file"), cert_file)?;
        into.set_certificate(&chain.remove(0))?;
        for certificate in chain {
            into.add_extra_chain_cert(certificate)?;
        }
        let pem = read_pem(&name("key_file"), key_file)?;
        let title = format!("{} {}", name("key_file"), key_file.display());
        // Without a passphrase, OpenSSL would ask for one on the terminal.
        let key = PKey::private_key_from_pem_passphrase(&pem, b"")
            .map_err(|_| anyhow!("{title} has no unencrypted key in PEM form"))?;
        // Only the second call notices a key of another algorithm.
        (into.set_private_key(&key))
            .and_then(|()| into.check_private_key())
            .map_err(|_| anyhow!("{title} is not the key of {}", name("cert_file")))
    }
}

/// Whether a path may be a private key that was pasted in its place, as PEM or in base64.
pub fn may_be_content(path: &str) -> bool {
    path.contains("-----BEGIN") || path.split('.').any(|part| part.len() > 120)
}

fn read_pem(key: &str, file: &Path) -> anyhow::Result<Vec<u8>> {
    let path = file.to_string_lossy();
    let bytes = fs::read(file);
    ensure!(
        bytes.is_ok() || !may_be_content(&path),
        "cannot read {key}, which must be the path of a file and not its content"
    );
    let bytes = bytes.with_context(|| format!("cannot read {key} {path}"))?;
    // The text between two certificates may have any encoding.
    Ok(text_file::decode_lossy(&bytes).into_owned().into_bytes())
}

/// Returns at least one certificate.
fn read_certificates(key: &str, file: &Path) -> anyhow::Result<Vec<X509>> {
    let certificates = X509::stack_from_pem(&read_pem(key, file)?).unwrap_or_default();
    let name = file.display();
    ensure!(
        !certificates.is_empty(),
        "{key} {name} has no certificate in PEM form"
    );
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    use openssl::ssl::SslMethod;

    use super::*;

    #[test]
    fn a_pasted_key_is_not_printed() {
        for pasted in [
            "-----BEGIN PRIVATE KEY-----\nMIGH".into(),
            "MIGH".repeat(40),
        ] {
            let error = read_pem("key_file", Path::new(&pasted)).unwrap_err();
            assert!(!format!("{error:#}").contains("MIGH"), "{error:#}");
        }
    }

    #[test]
    fn a_context_is_built_once_for_each_version_of_its_files() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ca.pem");
        let shared = SharedContext::default();
        let mut builds = 0;
        for content in ["old", "renewed"] {
            fs::write(&file, content).unwrap();
            for _ in 0..3 {
                let build = || {
                    builds += 1;
                    Ok(SslConnector::builder(SslMethod::tls_client())?.build())
                };
                shared.clone().get([&file], build).unwrap();
            }
        }
        assert_eq!(builds, 2);
    }
}
