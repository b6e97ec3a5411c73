//! Static checks of the repository: architecture rules, size limits, style and links. They only
//! read files.

mod banned;
mod crates;
mod files;
mod layers;
mod links;
mod modules;
mod sources;
mod style;
mod unused;
