//! Parses JSON into a flat list of tokens. Unlike `serde_json::Value`, the list keeps the text of
//! each number and each repeated key, and its memory can be used again.

use std::fmt;

use super::{
    error::{Mismatch, shorten},
    limits::{MAX_DEPTH, MAX_PAYLOAD_BYTES, MAX_VALUES},
    number::Number,
};

/// Characters of a value that an error shows. Payloads may be confidential.
const SHOWN_CHARS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Null,
    False,
    True,
    Number,
    String,
    Array,
    Object,
}

/// A value or a key. An array's items follow it; an object's keys and values follow it in turn.
#[derive(Clone, Copy)]
struct Token {
    kind: Kind,
    /// Whether `start` and `end` point into `Tape::unescaped` instead of the JSON text.
    is_unescaped: bool,
    has_lone_surrogate: bool,
    start: u32,
    end: u32,
    /// The index of the first token after this value.
    next: u32,
}

/// The memory of a parsed text.
#[derive(Default)]
pub struct Tape {
    tokens: Vec<Token>,
    /// The strings that have escapes.
    unescaped: String,
    is_lenient: bool,
}

impl Tape {
    /// Returns a tape that also takes half of a surrogate pair, for a reader that needs only some of the strings.
    /// [`Value::has_lone_surrogate`] shows which ones have U+FFFD in its place.
    pub fn lenient() -> Self {
        Tape {
            is_lenient: true,
            ..Tape::default()
        }
    }

    pub fn parse<'a>(&'a mut self, json: &'a [u8]) -> Result<Document<'a>, Mismatch> {
        if json.len() > MAX_PAYLOAD_BYTES {
            return Err(Mismatch::too_large());
        }
        let text = str::from_utf8(json).map_err(|_| Mismatch::new("not JSON: it is not UTF-8"))?;
        self.tokens.clear();
        self.unescaped.clear();
        let mut parser = Parser {
            text,
            at: 0,
            values: 0,
            is_lenient: self.is_lenient,
            tokens: &mut self.tokens,
            unescaped: &mut self.unescaped,
        };
        let parsed = parser.value(0).and_then(|()| match parser.peek() {
            None => Ok(()),
            Some(_) => Err(Stop::Syntax),
        });
        match parsed {
            Ok(()) => Ok(Document {
                text,
                tokens: &self.tokens,
                unescaped: &self.unescaped,
            }),
            Err(Stop::Depth) => Err(Mismatch::too_deep()),
            Err(Stop::Values) => Err(Mismatch::too_many_values()),
            Err(Stop::Syntax) => {
                let lines = json[..parser.at.min(json.len())].split(|byte| *byte == b'\n');
                let (line, start) = lines.enumerate().last().unwrap_or_default();
                Err(Mismatch::new(format_args!(
                    "not JSON at line {}, column {}",
                    line + 1,
                    start.len() + 1
                )))
            }
        }
    }
}

pub struct Document<'a> {
    text: &'a str,
    tokens: &'a [Token],
    unescaped: &'a str,
}

impl Document<'_> {
    pub fn root(&self) -> Value<'_> {
        Value {
            document: self,
            index: 0,
        }
    }
}

#[derive(Clone, Copy)]
pub struct Value<'a> {
    document: &'a Document<'a>,
    index: u32,
}

impl<'a> Value<'a> {
    fn token(self) -> &'a Token {
        &self.document.tokens[self.index as usize]
    }

    pub fn kind(self) -> Kind {
        self.token().kind
    }

    /// Returns its position in the document, which is 0 only for the root.
    pub fn index(self) -> u32 {
        self.index
    }

    /// Returns the value at another position of the same document.
    pub fn at(self, index: u32) -> Value<'a> {
        Value { index, ..self }
    }

    /// Returns a string's content, or the JSON text of any other value.
    pub fn text(self) -> &'a str {
        let token = self.token();
        let source = if token.is_unescaped {
            self.document.unescaped
        } else {
            self.document.text
        };
        &source[token.start as usize..token.end as usize]
    }

    pub fn has_lone_surrogate(self) -> bool {
        self.token().has_lone_surrogate
    }

    pub fn string(self) -> Option<&'a str> {
        (self.kind() == Kind::String).then(|| self.text())
    }

    /// Returns the text of a number or a string, either of which may hold a number.
    pub fn numeral(self) -> Option<&'a str> {
        matches!(self.kind(), Kind::Number | Kind::String).then(|| self.text())
    }

    pub fn boolean(self) -> Option<bool> {
        matches!(self.kind(), Kind::False | Kind::True).then(|| self.kind() == Kind::True)
    }

    /// Iterates over an array's items.
    pub fn items(self) -> impl Iterator<Item = Value<'a>> {
        let (mut index, end) = (self.index + 1, self.token().next);
        std::iter::from_fn(move || {
            let item = (index < end).then(|| self.at(index))?;
            index = item.token().next;
            Some(item)
        })
    }

    /// Iterates over an object's keys and values. Any other value has none.
    pub fn members(self) -> impl Iterator<Item = (&'a str, Value<'a>)> {
        let is_object = self.kind() == Kind::Object;
        let (mut index, end) = (self.index + 1, self.token().next);
        std::iter::from_fn(move || {
            let key = (is_object && index < end).then(|| self.at(index))?;
            let value = self.at(index + 1);
            index = value.token().next;
            Some((key.text(), value))
        })
    }

    pub fn get(self, key: &str) -> Option<Value<'a>> {
        let member = self.members().find(|(name, _)| *name == key);
        member.map(|(_, value)| value)
    }

    /// Finds a key that an object has twice. It works on top of `stack` and leaves it as it was.
    pub fn repeated_key(self, stack: &mut Vec<u32>) -> Option<&'a str> {
        let start = stack.len();
        stack.extend(self.members().map(|(_, value)| value.index - 1));
        let key = |index: &u32| self.at(*index).text();
        stack[start..].sort_unstable_by_key(key);
        let mut pairs = stack[start..].windows(2);
        let repeated = pairs.find(|pair| key(&pair[0]) == key(&pair[1]));
        let repeated = repeated.map(|pair| key(&pair[0]));
        stack.truncate(start);
        repeated
    }
}

/// Shows the beginning of the value, for an error.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind() {
            Kind::Array => f.write_str("an array"),
            Kind::Object => f.write_str("an object"),
            Kind::String => write!(f, "{:?}", shorten(self.text(), SHOWN_CHARS)),
            _ => f.write_str(&shorten(self.text(), SHOWN_CHARS)),
        }
    }
}

enum Stop {
    Syntax,
    Depth,
    Values,
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    values: usize,
    is_lenient: bool,
    tokens: &'a mut Vec<Token>,
    unescaped: &'a mut String,
}

impl Parser<'_> {
    /// Skips white space and returns the next byte.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match self.text.as_bytes().get(self.at) {
                Some(b' ' | b'\n' | b'\r' | b'\t') => self.at += 1,
                byte => return byte.copied(),
            }
        }
    }

    #[inline]
    fn skip(&mut self, byte: u8) -> bool {
        let is_there = self.peek() == Some(byte);
        self.at += usize::from(is_there);
        is_there
    }

    #[inline]
    fn push(&mut self, kind: Kind, is_unescaped: bool, start: usize, end: usize) {
        // The size limit keeps all three below 2^32.
        self.tokens.push(Token {
            kind,
            is_unescaped,
            has_lone_surrogate: false,
            start: start as u32,
            end: end as u32,
            next: self.tokens.len() as u32 + 1,
        });
    }

    fn value(&mut self, depth: usize) -> Result<(), Stop> {
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(Stop::Values);
        }
        let first = self.peek().ok_or(Stop::Syntax)?;
        let rest = &self.text.as_bytes()[self.at..];
        let (kind, length) = match first {
            b'"' => return self.string(),
            b'[' => return self.container(Kind::Array, b']', depth + 1),
            b'{' => return self.container(Kind::Object, b'}', depth + 1),
            b'n' if rest.starts_with(b"null") => (Kind::Null, 4),
            b't' if rest.starts_with(b"true") => (Kind::True, 4),
            b'f' if rest.starts_with(b"false") => (Kind::False, 5),
            _ => (Kind::Number, Number::length(rest).ok_or(Stop::Syntax)?),
        };
        self.push(kind, false, self.at, self.at + length);
        self.at += length;
        Ok(())
    }

    fn container(&mut self, kind: Kind, close: u8, depth: usize) -> Result<(), Stop> {
        if depth > MAX_DEPTH {
            return Err(Stop::Depth);
        }
        let index = self.tokens.len();
        self.push(kind, false, self.at, self.at);
        self.at += 1;
        let mut is_first = true;
        while !self.skip(close) {
            if !is_first && !self.skip(b',') {
                return Err(Stop::Syntax);
            }
            is_first = false;
            if kind == Kind::Object {
                if self.peek() != Some(b'"') {
                    return Err(Stop::Syntax);
                }
                self.string()?;
                if !self.skip(b':') {
                    return Err(Stop::Syntax);
                }
            }
            self.value(depth)?;
        }
        let next = self.tokens.len() as u32;
        let token = &mut self.tokens[index];
        (token.end, token.next) = (self.at as u32, next);
        Ok(())
    }

    #[inline]
    fn string(&mut self) -> Result<(), Stop> {
        let start = self.at + 1;
        self.at = start + plain_length(&self.text.as_bytes()[start..]);
        if self.text.as_bytes().get(self.at) != Some(&b'"') {
            return self.string_with_escapes(start);
        }
        self.push(Kind::String, false, start, self.at);
        self.at += 1;
        Ok(())
    }

    fn string_with_escapes(&mut self, mut plain: usize) -> Result<(), Stop> {
        let start = self.unescaped.len();
        let mut has_lone_surrogate = false;
        loop {
            self.unescaped.push_str(&self.text[plain..self.at]);
            match self.text.as_bytes().get(self.at) {
                Some(b'"') => break,
                Some(b'\\') => {
                    let escape = self.at;
                    let character = match self.escape() {
                        Some(character) => character,
                        None if self.is_lenient => {
                            // Only a surrogate is four hex digits and no character.
                            self.at = escape;
                            self.code_unit().ok_or(Stop::Syntax)?;
                            has_lone_surrogate = true;
                            char::REPLACEMENT_CHARACTER
                        }
                        None => return Err(Stop::Syntax),
                    };
                    self.unescaped.push(character);
                }
                _ => return Err(Stop::Syntax),
            }
            plain = self.at;
            self.at += plain_length(&self.text.as_bytes()[plain..]);
        }
        let index = self.tokens.len();
        self.push(Kind::String, true, start, self.unescaped.len());
        self.tokens[index].has_lone_surrogate = has_lone_surrogate;
        self.at += 1;
        Ok(())
    }

    fn escape(&mut self) -> Option<char> {
        let character = match *self.text.as_bytes().get(self.at + 1)? {
            byte @ (b'"' | b'\\' | b'/') => char::from(byte),
            b'b' => '\u{8}',
            b'f' => '\u{c}',
            b'n' => '\n',
            b'r' => '\r',
            b't' => '\t',
            _ => {
                let first = self.code_unit()?;
                if !(0xD800..0xDC00).contains(&first) {
                    return char::from_u32(first.into());
                }
                return char::decode_utf16([first, self.code_unit()?]).next()?.ok();
            }
        };
        self.at += 2;
        Some(character)
    }

    /// Reads `\uXXXX`.
    fn code_unit(&mut self) -> Option<u16> {
        let digits = self.text.get(self.at..self.at + 6)?.strip_prefix("\\u")?;
        let mut digits = digits.chars();
        let unit = digits.try_fold(0, |unit, digit| Some(unit << 4 | digit.to_digit(16)?))?;
        self.at += 6;
        Some(unit as u16)
    }
}

/// Counts the bytes before the first quote, backslash or control character, eight at a time.
/// <https://graphics.stanford.edu/~seander/bithacks.html#HasLessInWord>
#[inline]
fn plain_length(bytes: &[u8]) -> usize {
    const ONES: u64 = u64::MAX / 255;
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word;
    let (words, rest) = bytes.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let equal = |byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
        let found = (below(word, 0x20) | equal(b'"') | equal(b'\\')) & (ONES << 7);
        if found != 0 {
            return index * 8 + found.trailing_zeros() as usize / 8;
        }
    }
    let is_plain = |byte: &&u8| !matches!(byte, b'"' | b'\\' | ..0x20);
    words.len() * 8 + rest.iter().take_while(is_plain).count()
}
