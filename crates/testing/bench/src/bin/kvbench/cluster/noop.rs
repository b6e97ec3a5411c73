//! Command lines and readiness checks for the [no-op servers](crate::noop).

use std::path::{Path, PathBuf};

use tokio::net::TcpStream;

use super::{Places, make_data};
use crate::fatal::Fatal;

/// Creates each node's directory, which stays empty, and returns its binary and arguments.
pub(super) fn commands(
    home: &Path,
    places: &[Places],
) -> Result<Vec<(PathBuf, Vec<String>)>, Fatal> {
    let this = std::env::current_exe();
    let this = this.map_err(Fatal::machine("cannot find this program's own file"))?;
    let command = |(id, at): (usize, &Places)| {
        make_data(home, id)?;
        Ok((this.clone(), vec!["noop".to_owned(), at.client.clone()]))
    };
    (1..).zip(places).map(command).collect()
}

/// Returns the index of a node that is not listening, and the reason.
pub(super) async fn lacking(places: &[&Places]) -> Option<(usize, String)> {
    for (at, node) in places.iter().enumerate() {
        if let Err(error) = TcpStream::connect(&node.client).await {
            return Some((at, format!("does not listen: {error}")));
        }
    }
    None
}
