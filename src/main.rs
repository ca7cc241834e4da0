//! The `walpost` binary. `commands/process.rs` parses the command line and runs the command, and
//! `docs/internals/architecture.md` follows a row from there to Kafka.

mod allocator;

fn main() {
    walpost::main(allocator::name_and_version())
}
