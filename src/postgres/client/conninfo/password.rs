//! Where a password comes from, and libpq's password file.
//! <https://www.postgresql.org/docs/current/libpq-pgpass.html>

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{bail, ensure};
use tracing::warn;

use super::host::{Address, Host, SOCKETS};
use crate::{
    base::command_line::protect_file,
    net::token::PasswordSource,
    os::{env::Secret, text_file},
};

/// Where a password may come from, in this order.
#[derive(Clone, Debug, Default)]
pub struct Passwords {
    pub string: Option<Secret>,
    pub file: Option<PathBuf>,
    pub source: Option<PasswordSource>,
    pub variable: Option<Secret>,
    pub passfile: Option<PathBuf>,
}

/// A password and where it came from.
#[derive(Clone, Debug)]
pub struct Password {
    pub text: Secret,
    pub source: String,
}

impl Password {
    /// Names the source for the message of a refused login, and what is suspect about the password.
    pub fn describe(&self) -> String {
        let source = &self.source;
        match text_file::suspect(self.text.reveal()) {
            Some(suspect) => format!("the password is from {source}, and {suspect}"),
            None => format!("the password is from {source}"),
        }
    }
}

impl Passwords {
    pub fn source_in_use(&self) -> Option<&PasswordSource> {
        self.source.as_ref().filter(|_| self.string.is_none())
    }

    /// Files are read again each time. Returns `None` if the password must be fetched from `source`.
    pub fn find(
        &self,
        host: &Host,
        database: &str,
        user: &str,
    ) -> anyhow::Result<Option<Password>> {
        let found = |text: &Secret, source: &str| {
            Ok(Some(Password {
                text: text.clone(),
                source: source.into(),
            }))
        };
        if let Some(text) = &self.string {
            return found(text, "the connection string");
        }
        if let Some(file) = &self.file {
            let source = format!("postgres.password_file {}", file.display());
            let text = text_file::read_secret(file, "postgres.password_file")?;
            let password = text_file::first_line(&text);
            if password.is_empty() {
                bail!("{source} has no password in its first line");
            }
            return found(&Secret::new(password), &source);
        }
        if self.source.is_some() {
            return Ok(None);
        }
        if let Some(text) = &self.variable {
            return found(text, "PGPASSWORD");
        }
        // As in libpq, a login that needs no password works even if the file cannot be read.
        Ok(self.in_passfile(host, database, user).ok().flatten())
    }

    /// Returns why the password file gives no password, unless it is missing or has none for this login.
    pub fn passfile_error(&self, host: &Host, database: &str, user: &str) -> Option<anyhow::Error> {
        self.in_passfile(host, database, user).err()
    }

    fn in_passfile(
        &self,
        host: &Host,
        database: &str,
        user: &str,
    ) -> anyhow::Result<Option<Password>> {
        let Some(file) = &self.passfile else {
            return Ok(None);
        };
        let name = match &host.address {
            Address::Tcp { name, ip: Some(ip) } if name.is_empty() => &ip.to_string(),
            Address::Tcp { name, .. } => name,
            Address::Unix(folder) if folder == Path::new(SOCKETS) => "localhost",
            Address::Unix(folder) => &folder.display().to_string(),
        };
        let source = format!("password file {}", file.display());
        let text = in_file(file, [name, &host.port.to_string(), database, user]);
        let text = text.map_err(|error| error.context(format!("cannot use {source}")))?;
        let text = text.map(Secret::new);
        Ok(text.map(|text| Password { text, source }))
    }

    /// Tells once about what is not read.
    pub fn warn(&self) {
        match self {
            Passwords {
                string: Some(_),
                file: Some(_),
                ..
            } => {
                warn!("postgres.password_file is ignored: the connection string has a password");
            }
            Passwords {
                string: Some(_),
                source: Some(source),
                ..
            } => {
                let name = source.name();
                warn!("{name} is ignored: the connection string has a password");
            }
            Passwords {
                string: None,
                file: None,
                source: None,
                variable: None,
                passfile: Some(file),
            } if others_can_read(file) => {
                let file = file.display();
                warn!(
                    "password file {file} is ignored: group or others can read it; {}",
                    protect_file(&file)
                );
            }
            _ => {}
        }
    }
}

/// Returns the password of the first line that fits host, port, database and user. A missing file has none.
fn in_file(file: &Path, login: [&str; 4]) -> anyhow::Result<Option<String>> {
    match fs::metadata(file) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        // Reading a pipe could wait for ever.
        metadata => ensure!(metadata?.is_file(), "it is not a plain file"),
    }
    ensure!(!others_can_read(file), "group or others can read it");
    let bytes = fs::read(file)?;
    // libpq compares bytes, so the other lines may have any encoding.
    let text = text_file::decode_lossy(&bytes);
    let mut lines = text.split('\n');
    let Some(password) = lines.find_map(|line| password_in(line.as_bytes(), login)) else {
        return Ok(None);
    };
    let password = String::from_utf8(password)?;
    if password.contains(char::REPLACEMENT_CHARACTER) && text_file::decode(&bytes).is_err() {
        bail!("the password is not UTF-8; save the file in that encoding");
    }
    Ok(Some(password).filter(|password| !password.is_empty()))
}

/// Returns the fifth field of a line whose first four fit the login.
fn password_in(mut line: &[u8], login: [&str; 4]) -> Option<Vec<u8>> {
    if line.starts_with(b"#") {
        return None;
    }
    while let Some(shorter) = line.strip_suffix(b"\r") {
        line = shorter;
    }
    for wanted in login {
        let wildcard = line.strip_prefix(b"*:");
        line = wildcard.or_else(|| strip_field(line, wanted))?;
    }
    let mut password = Vec::new();
    while !line.starts_with(b":")
        && let Some((byte, rest)) = split_byte(line)
    {
        password.push(byte);
        line = rest;
    }
    Some(password)
}

/// Returns what follows the first field, if that is `wanted`. As in libpq, a colon ends the field only after the
/// whole name, so a host such as `::1` needs no backslashes.
fn strip_field<'a>(mut line: &'a [u8], wanted: &str) -> Option<&'a [u8]> {
    for expected in wanted.bytes() {
        (_, line) = split_byte(line).filter(|(byte, _)| *byte == expected)?;
    }
    line.strip_prefix(b":")
}

/// Returns the first byte and the rest. A backslash escapes the next byte.
fn split_byte(line: &[u8]) -> Option<(u8, &[u8])> {
    match line {
        [b'\\', byte, rest @ ..] | [byte, rest @ ..] => Some((*byte, rest)),
        [] => None,
    }
}

/// libpq ignores a password file that group or others can read, and so do we.
fn others_can_read(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|facts| facts.permissions().mode() & 0o077 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: impl AsRef<[u8]>, mode: u32) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        file
    }

    #[test]
    fn the_first_line_that_fits_gives_the_password() {
        let text = "# db:5432:app:walpost:comment\n\
            db:5433:*:*:other port\n\
            db:5432:app:someone:other user\n\
            short:line\n\
            db:5432:app:walpost:with\\:colon\\\\and:more\r\n\
            a\\:b:*:*:*:escaped\n\
            \\*:*:*:*:a host named star\n\
            localhost:*:*:*:*\n\
            db:*:*:*:too late";
        let file = file(text, 0o600);
        let password = |host: &str, port: u16, database: &str, user: &str| {
            in_file(file.path(), [host, &port.to_string(), database, user]).unwrap()
        };
        assert_eq!(
            password("db", 5432, "app", "walpost").as_deref(),
            Some("with:colon\\and")
        );
        assert_eq!(
            password("db", 5433, "x", "y").as_deref(),
            Some("other port")
        );
        assert_eq!(password("a:b", 1, "x", "y").as_deref(), Some("escaped"));
        assert_eq!(
            password("*", 1, "x", "y").as_deref(),
            Some("a host named star")
        );
        assert_eq!(password("localhost", 1, "x", "y").as_deref(), Some("*"));
        assert_eq!(password("elsewhere", 1, "x", "y"), None);
    }

    #[test]
    fn the_colons_of_a_name_need_no_backslashes() {
        let login = ["::1", "5432", "a:b", "u"];
        for (line, password) in [
            ("::1:5432:a:b:u:plain", Some("plain")),
            (r"\:\:1:*:a\:b:u:escaped", Some("escaped")),
            ("::11:5432:*:*:other host", None),
            (r"::1\:5432:*:*:no end of the field", None),
        ] {
            let found = password_in(line.as_bytes(), login);
            assert_eq!(found.as_deref(), password.map(str::as_bytes), "{line}");
        }
    }

    const LOGIN: [&str; 4] = ["h", "1", "d", "u"];

    #[test]
    fn lines_are_read_as_libpq_reads_them() {
        for (text, password) in [
            (&b"# f\xfcr\nm\xfc:*:*:*:\xfc\n*:*:*:*:a"[..], Some("a")),
            (b"*:*:*:*:a\\", Some("a\\")),
            (b"*:*:*:*:a \r\r\n", Some("a ")),
            (b"*:*:*:*:\n*:*:*:*:a", None),
            (b"*:*:*:u\n*:*:*:*:a", Some("a")),
        ] {
            let found = in_file(file(text, 0o600).path(), LOGIN).unwrap();
            assert_eq!(found.as_deref(), password, "{}", text.escape_ascii());
        }
    }

    #[test]
    fn only_a_missing_file_has_no_password_without_a_cause() {
        let error = |file: &Path| in_file(file, LOGIN).unwrap_err().to_string();
        assert!(error(file("*:*:*:*:secret", 0o640).path()).contains("others can read"));
        assert!(error(file(b"*:*:*:*:\xfc", 0o600).path()).contains("not UTF-8"));
        assert!(error(Path::new("/")).contains("not a plain file"));
        assert_eq!(in_file(Path::new("/nowhere/pgpass"), LOGIN).unwrap(), None);
        assert!(!others_can_read(Path::new("/nowhere/pgpass")));
    }
}
