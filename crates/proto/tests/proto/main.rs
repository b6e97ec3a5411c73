//! Checks of the compiled descriptors, the API reference and the `Pipeline`.

#![allow(clippy::unwrap_used)]

mod contract;
mod later;
mod pipeline;
mod reference;
