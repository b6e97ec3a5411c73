//! Small utilities that several crates share. None of them knows about Quorate.

pub mod backoff;
pub mod future;
pub mod json;
pub mod pinned;
pub mod platform;
pub mod time_limit;
pub mod time_slice;
pub mod token_bucket;
pub mod units;
