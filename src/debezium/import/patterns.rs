//! Java's regular expressions: which names one stands for, and the same in walpost's dialect.

use std::{iter::Peekable, str::Chars, sync::LazyLock};

use regex::Regex;

use super::document::CHANGE_ME;

/// More names than this are not a list of tables.
const MOST_NAMES: usize = 100;

/// Returns the names that an expression of literals and alternatives matches, with `*` for `.*`. A bare dot
/// is taken for a dot, as people mean it. `None`: the expression is of another kind.
pub fn names(java: &str) -> Option<Vec<String>> {
    let regex = unquoted(java);
    let mut chars = regex.chars().peekable();
    let names = alternatives(&mut chars, 0)?;
    chars.next().is_none().then_some(names)
}

fn alternatives(chars: &mut Peekable<Chars>, depth: u8) -> Option<Vec<String>> {
    let mut done = Vec::new();
    let mut open = vec![String::new()];
    while let Some(c) = chars.next_if(|c| *c != ')') {
        let endings = match c {
            '|' => {
                done.append(&mut open);
                open.push(String::new());
                continue;
            }
            '^' | '$' => continue,
            '(' if depth < 8 => {
                if chars.next_if_eq(&'?').is_some() {
                    chars.next_if_eq(&':')?;
                }
                let inner = alternatives(chars, depth + 1)?;
                chars.next_if_eq(&')')?;
                inner
            }
            '.' if chars.next_if(|c| matches!(c, '*' | '+')).is_some() => vec!["*".into()],
            '\\' => vec![chars.next_if(|c| !c.is_alphanumeric() && *c != '*')?.into()],
            '[' => {
                let only = chars.next_if(|c| *c != '*')?;
                chars.next_if_eq(&']')?;
                vec![only.into()]
            }
            '(' | '*' | '+' | '?' | '{' => return None,
            c => vec![c.into()],
        };
        if done.len() + open.len() * endings.len() > MOST_NAMES {
            return None;
        }
        let joined = |start: &String| {
            endings
                .iter()
                .map(|end| format!("{start}{end}"))
                .collect::<Vec<_>>()
        };
        open = open.iter().flat_map(joined).collect();
    }
    done.append(&mut open);
    Some(done)
}

/// Replaces `\Q…\E`, which only Java has, by escapes.
pub fn unquoted(java: &str) -> String {
    let mut pieces = java.split(r"\Q");
    let mut regex = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (literal, rest) = piece.split_once(r"\E").unwrap_or((piece, ""));
        regex.push_str(&regex::escape(literal));
        regex.push_str(rest);
    }
    regex
}

/// Compiles an expression that must match a whole text.
pub fn whole(java: &str) -> Result<Regex, String> {
    Regex::new(&format!("^(?:{})$", unquoted(java))).map_err(|error| {
        // The library's text is of several lines; the last one says why.
        let text = error.to_string();
        let why = text.lines().last().unwrap_or_default();
        format!(
            "walpost cannot use this regular expression: {}",
            why.trim_start_matches("error: ")
        )
    })
}

/// Translates the replacement of `Matcher.replaceFirst` into a `topic_replacement`. The error is the name
/// after a dollar that is no group of `regex`.
pub fn replacement(java: &str, regex: &Regex) -> Result<String, String> {
    // Shells, Compose, Terraform and Debezium Server need the dollar escaped, and no topic can have one.
    let java = java.replace("$$", "$").replace('\\', "");
    let mut pieces = java.split('$');
    let mut ours = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let is_group = |digits: &str| {
            digits.bytes().all(|c| c.is_ascii_digit())
                && digits
                    .parse()
                    .is_ok_and(|group: usize| group < regex.captures_len())
        };
        // Java takes as many digits as name a group.
        let numbered = [2, 1]
            .into_iter()
            .filter_map(|length| piece.split_at_checked(length));
        let named = piece
            .strip_prefix('{')
            .and_then(|rest| rest.split_once('}'));
        let is_named =
            |(name, _): &(&str, &str)| regex.capture_names().any(|known| known == Some(*name));
        let mut groups = numbered
            .filter(|(digits, _)| is_group(digits))
            .chain(named.filter(is_named));
        let Some((group, rest)) = groups.next() else {
            let name = piece.trim_start_matches('{').chars();
            return Err(name
                .take_while(|c| c.is_ascii_alphanumeric() || *c == '_')
                .collect());
        };
        ours.push_str(&format!("${{{group}}}{rest}"));
    }
    Ok(ours)
}

/// Splits off the atoms at the start that each match one character: `Some` that one, `None` any.
pub fn leading_atoms(regex: &str) -> (Vec<Option<char>>, &str) {
    let mut atoms = Vec::new();
    let mut rest = regex;
    loop {
        let mut chars = rest.chars();
        let atom = match chars.next() {
            Some('.') => None,
            Some('\\') => match chars.next() {
                Some(c @ ('.' | '-' | '_')) => Some(c),
                _ => break,
            },
            Some(c) if c.is_ascii_alphanumeric() || matches!(c, '-' | '_') => Some(c),
            _ => break,
        };
        if chars.as_str().starts_with(['*', '+', '?', '{']) {
            break;
        }
        atoms.push(atom);
        rest = chars.as_str();
    }
    (atoms, rest)
}

/// Replaces each `${VARIABLE}` and `$VARIABLE` by `CHANGE_ME`, so that a pattern and a topic with the same
/// variable still match.
pub fn with_variables_named(text: &str) -> String {
    static VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"\$\{[^}]*\}|\$[A-Za-z_]\w*|\{\{[^}]*\}\}").expect("a valid expression")
    });
    VARIABLE.replace_all(text, CHANGE_ME).into_owned()
}
