//! Read guarantees: consistency levels, multi-key reads and scans.

mod levels;
mod many_keys;
mod scans;
