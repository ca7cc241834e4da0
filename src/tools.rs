//! The programs behind operators' commands. A tool knows no flags, and returns or says what it found.

pub mod slot;
