//! Every committed event arrives, in the order of its key, whatever fails.

mod exactly_once;
pub mod faults;
mod idempotent_requests;
pub mod limits;
pub mod main_path;
mod marking;
mod new_topics;
pub mod poison;
pub mod restart;
pub mod server_shutdown;
mod shards;
pub mod some_rows;
pub mod standby;
pub mod stream;
pub mod stuck_sessions;
mod synchronous_standby;
pub mod take_over;
