//! An SQL condition that can stand anywhere in a statement, because it prints itself in brackets.

use std::fmt;

/// Makes a [`Predicate`] as `format!` makes a string. The caller quotes its names and values.
macro_rules! predicate {
    ($($format:tt)*) => {
        $crate::postgres::client::predicate::Predicate::Sql(format!($($format)*))
    };
}
pub(crate) use predicate;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Predicate {
    /// Every row meets it.
    All,
    /// No row meets it.
    None,
    /// Any boolean expression. It may be NULL for a row.
    Sql(String),
}

impl Predicate {
    pub fn sql(text: impl Into<String>) -> Predicate {
        Predicate::Sql(text.into())
    }

    /// Returns the predicate of a filter that may be absent, such as key `where`. Without it, all rows pass.
    pub fn optional(filter: Option<&str>) -> Predicate {
        filter.map_or(Predicate::All, Predicate::sql)
    }

    pub fn is_all(&self) -> bool {
        *self == Predicate::All
    }

    #[must_use]
    pub fn and(self, other: Predicate) -> Predicate {
        match (self, other) {
            (Predicate::None, _) | (_, Predicate::None) => Predicate::None,
            (Predicate::All, only) | (only, Predicate::All) => only,
            (one, other) => predicate!("{one} AND {other}"),
        }
    }

    #[must_use]
    pub fn or(self, other: Predicate) -> Predicate {
        match (self, other) {
            (Predicate::All, _) | (_, Predicate::All) => Predicate::All,
            (Predicate::None, only) | (only, Predicate::None) => only,
            (one, other) => predicate!("{one} OR {other}"),
        }
    }

    /// Selects all other rows, including those for which this one is NULL.
    #[must_use]
    pub fn complement(self) -> Predicate {
        match self {
            Predicate::All => Predicate::None,
            Predicate::None => Predicate::All,
            rows @ Predicate::Sql(_) => predicate!("{rows} IS NOT TRUE"),
        }
    }

    /// Lets only those rows pass from now on that also meet `other`.
    pub fn narrow(&mut self, other: Predicate) {
        *self = self.clone().and(other);
    }
}

impl fmt::Display for Predicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Predicate::All => f.write_str("true"),
            Predicate::None => f.write_str("false"),
            Predicate::Sql(text) => write!(f, "({text})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Predicate::{All, None},
        *,
    };

    #[test]
    fn an_or_stays_together_beside_any_operator() {
        let either = Predicate::sql("a OR b");
        assert_eq!(format!("NOT {either}"), "NOT (a OR b)");
        let joined = either.and(Predicate::sql("c")).or(Predicate::sql("d"));
        assert_eq!(joined.to_string(), "(((a OR b) AND (c)) OR (d))");
    }

    #[test]
    fn all_rows_and_no_row_decide_or_vanish_on_either_side() {
        let a = Predicate::sql("a");
        for (one, other, and, or) in [
            (&All, &a, &a, &All),
            (&None, &a, &None, &a),
            (&All, &None, &None, &All),
        ] {
            for (left, right) in [(one, other), (other, one)] {
                assert_eq!(&left.clone().and(right.clone()), and);
                assert_eq!(&left.clone().or(right.clone()), or);
            }
        }
        assert_eq!(format!("{All} {None}"), "true false");
    }
}
