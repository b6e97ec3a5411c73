//! What `kvctl` reads and prints: [`records`] for files, and [`output`] for responses.

pub mod output;
pub mod records;
