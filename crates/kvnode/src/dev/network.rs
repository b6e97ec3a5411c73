//! The cut links of a dev cluster. Both ends of a link enforce the cut with their [`firewall`].

use std::collections::BTreeSet;
use std::path::Path;
use std::{fmt, fs, io};

use quorate_tls::firewall;
use quorate_util::pinned::Shown;

use super::{NodeSpec, directory};

/// A set of cut links, each with the lower node id first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Cuts(pub BTreeSet<(u16, u16)>);

impl Cuts {
    /// Returns these cuts and those between two disjoint groups of nodes.
    pub(super) fn and_between(&self, one: &[u16], other: &[u16]) -> Self {
        let links = one.iter().flat_map(|a| other.iter().map(|b| link(*a, *b)));
        Self(self.0.iter().copied().chain(links).collect())
    }

    pub(super) fn separates(&self, a: u16, b: u16) -> bool {
        self.0.contains(&link(a, b))
    }

    /// Writes every node's firewall file.
    pub(super) fn write(&self, nodes: &[&NodeSpec]) -> io::Result<()> {
        nodes.iter().try_for_each(|node| {
            let unreachable = nodes.iter().filter(|other| self.separates(node.id, other.id));
            // In a directory from the first release, the map may have client ports for peers.
            let ports = unreachable.map(|it| format!("{} {}\n", it.peers.port(), it.client.port()));
            replace(&node.firewall, &ports.collect::<String>()).map_err(|error| {
                io::Error::other(format!("cannot write {}: {error}", node.firewall.shown()))
            })
        })
    }

    /// Writes the files and waits until the nodes obey them.
    pub(super) async fn enforce(&self, nodes: &[&NodeSpec]) -> io::Result<()> {
        self.write(nodes)?;
        tokio::time::sleep(firewall::RELOAD_INTERVAL).await;
        Ok(())
    }
}

impl fmt::Display for Cuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("all links are up");
        }
        let links: Vec<_> = self.0.iter().map(|(a, b)| format!("n{a}-n{b}")).collect();
        write!(f, "cut links: {}; heal restores them", links.join(", "))
    }
}

fn link(a: u16, b: u16) -> (u16, u16) {
    (a.min(b), a.max(b))
}

/// Replaces a file atomically, or removes it if `text` is empty.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    if text.is_empty() {
        return if path.exists() { fs::remove_file(path) } else { Ok(()) };
    }
    directory::replace(path, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_are_symmetric_and_add_up() {
        let cuts = Cuts::default().and_between(&[2, 3], &[1]);
        assert!(cuts.separates(1, 2) && cuts.separates(2, 1) && !cuts.separates(2, 3));
        let cuts = cuts.and_between(&[3], &[1, 2]);
        assert_eq!(cuts.to_string(), "cut links: n1-n2, n1-n3, n2-n3; heal restores them");
    }
}
