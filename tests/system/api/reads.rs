//! Read guarantees: consistency levels, multi-key reads and scans.

mod levels;
mod multi_get;
mod scans;
