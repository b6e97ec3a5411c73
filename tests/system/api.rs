//! The key-value API, as clients see it.

pub(crate) mod bad_input;
pub(crate) mod bounds;
mod bulk_load;
mod exactly_once;
mod expire;
mod overload;
mod pipeline;
mod reads;
mod request_counts;
mod routing;
mod smoke;
pub(crate) mod ttl;
