//! Text files as editors and shells save them: the configuration, and files of secrets.

use std::{borrow::Cow, fs, io, path::Path};

use encoding_rs::UTF_8;

/// Bytes that are invalid in their encoding. The message shows nothing of the content.
#[derive(Debug, thiserror::Error)]
#[error("line {line} is not {encoding}; convert the text to UTF-8")]
pub struct InvalidText {
    line: usize,
    encoding: &'static str,
}

/// Reads a file as [`decode`] does.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads the file of a secret. The error names `key` and not the path, because a path that cannot be
/// opened may be the secret itself, typed in the wrong place.
pub fn read_secret(path: &Path, key: &str) -> anyhow::Result<String> {
    read(path).map_err(|error| {
        anyhow::anyhow!("cannot read {key}, which must be the path of a file: {error}")
    })
}

/// Decodes UTF-8, or UTF-16 after a byte order mark, which `>` of Windows PowerShell writes. The
/// mark is dropped.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let (text, encoding, has_errors) = UTF_8.decode(bytes);
    if !has_errors {
        return Ok(text.into_owned());
    }
    let before = text
        .chars()
        .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
    Err(InvalidText {
        line: before.filter(|c| *c == '\n').count() + 1,
        encoding: encoding.name(),
    })
}

/// Like [`decode`], but replaces invalid bytes by U+FFFD. It is for files that walpost shares with
/// other programs, whose comments may have any encoding.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Resolves a relative path of a configuration file in `folder`, unless it exists in the working
/// directory: installations rely on that.
pub fn locate(path: &str, folder: &Path) -> String {
    if path.is_empty() || Path::new(path).exists() {
        return path.to_owned();
    }
    folder.join(path).to_string_lossy().into_owned()
}

/// Returns the first line without its end, which is LF, CRLF or CR.
pub fn first_line(text: &str) -> &str {
    text.split(['\r', '\n']).next().unwrap_or_default()
}

/// Describes what was probably saved with a secret by mistake, for the message of a refused login.
/// It is not removed, because a password may really have it.
pub fn suspect(secret: &str) -> Option<&'static str> {
    let is_quoted =
        |quote| secret.len() > 1 && secret.starts_with(quote) && secret.ends_with(quote);
    if secret.contains(['\r', '\n']) {
        Some("contains a line break")
    } else if secret.ends_with(char::is_whitespace) {
        Some("ends with a blank")
    } else if secret.starts_with(char::is_whitespace) {
        Some("begins with a blank")
    } else if is_quoted('"') || is_quoted('\'') {
        Some("is in quotes, which count as part of it")
    } else if secret.starts_with("${") && secret.ends_with('}') {
        Some("has the form `${…}`, but walpost expands no variables")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_no_part_of_the_text() {
        for bytes in [
            &b"p\xc3\xbc\r\n"[..],
            b"\xef\xbb\xbfp\xc3\xbc\nnext",
            b"\xff\xfep\0\xfc\0\r\0\n\0",
            b"\xfe\xff\0p\0\xfc\0\r",
        ] {
            assert_eq!(first_line(&decode(bytes).unwrap()), "pü", "{bytes:?}");
        }
    }

    #[test]
    fn invalid_bytes_are_refused_with_their_line() {
        for (bytes, cause) in [
            (&b"a\np\xfc\n"[..], "line 2 is not UTF-8"),
            (b"\xef\xbb\xbfp\xfc", "line 1 is not UTF-8"),
            (b"\xff\xfep\0x", "line 1 is not UTF-16LE"),
            (b"\xfe\xff\0\n\xd8\0\0x", "line 2 is not UTF-16BE"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert_eq!(error, format!("{cause}; convert the text to UTF-8"));
        }
    }

    #[test]
    fn blanks_and_quotes_around_a_secret_are_suspect() {
        assert_eq!(suspect("secret "), Some("ends with a blank"));
        assert_eq!(suspect("\tsecret"), Some("begins with a blank"));
        assert!(suspect("\"secret\"").is_some() && suspect("secret\n").is_some());
        assert!(suspect("${PASSWORD}").is_some());
        assert_eq!(suspect("it's a secret"), None);
    }
}
