//! Static checks of the repository: architecture rules, size limits, style and links. They only
//! read files.

mod absence;
mod crates;
mod dead;
mod files;
mod graph;
mod links;
mod prose;
mod sources;
