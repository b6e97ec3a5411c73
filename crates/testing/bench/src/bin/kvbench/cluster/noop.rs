//! Command lines and readiness checks for the [no-op servers](crate::noop).

use std::path::{Path, PathBuf};

use tokio::net::TcpStream;

use super::{NodeAddresses, create_data_dir};
use crate::error::KvbenchError;

/// Creates each node's directory, which stays empty, and returns its binary and arguments.
pub(super) fn commands(
    home: &Path,
    addresses: &[NodeAddresses],
) -> Result<Vec<(PathBuf, Vec<String>)>, KvbenchError> {
    let this = std::env::current_exe();
    let this = this.map_err(KvbenchError::io("cannot locate the current executable"))?;
    let command = |(id, at): (usize, &NodeAddresses)| {
        create_data_dir(home, id)?;
        Ok((this.clone(), vec!["noop".to_owned(), at.client.clone()]))
    };
    (1..).zip(addresses).map(command).collect()
}

/// Returns the index of a node that is not listening, and the reason.
pub(super) async fn find_unready(addresses: &[&NodeAddresses]) -> Option<(usize, String)> {
    for (at, node) in addresses.iter().enumerate() {
        if let Err(error) = TcpStream::connect(&node.client).await {
            return Some((at, format!("is not listening: {error}")));
        }
    }
    None
}
