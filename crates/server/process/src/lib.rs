//! Process-wide facilities of a node: exit codes, the panic hook and log output.
//!
//! The running node and the offline tools share them. `quorate-node` re-exports [`Fatal`],
//! [`install_panic_hook`] and most of [`log`] as part of its released API.

mod exit;
pub mod log;

pub use exit::{Fatal, exit_on_storage_error, install_panic_hook};
