//! Checks of the compiled descriptors.

#![allow(clippy::unwrap_used)]

mod contract;
mod later;
