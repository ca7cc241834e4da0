//! Bounds on schemas and payloads, which bound the memory, the stack and the time of a conversion.

/// Bytes of a schema together with all that it refers to.
pub const MAX_SCHEMA_BYTES: usize = 1 << 20;

/// Schemas that one refers to, directly or not.
pub const MAX_REFERENCES: usize = 100;

/// Bytes of a payload, as JSON and as a record.
pub const MAX_PAYLOAD_BYTES: usize = 16 << 20;

/// Objects and arrays inside each other, in a payload and in a schema's text.
pub const MAX_DEPTH: usize = 64;

/// Values in one payload.
pub const MAX_VALUES: usize = 1_000_000;

/// Digits of a decimal: the most that PostgreSQL allows in `numeric(p, s)`.
pub const MAX_PRECISION: usize = 1000;
