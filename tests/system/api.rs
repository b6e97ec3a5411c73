//! The key-value API, as clients see it.

mod bad_input;
mod bounds;
mod bulk_load;
mod exactly_once;
mod overload;
mod pipeline;
mod reads;
mod request_counts;
mod routing;
mod smoke;
mod ttl;
