//! Lists and releases the holds on the change history.

use quorate_proto::keyspace::STANDBY_HOLD;
use quorate_proto::v1::{HistoryHold, HoldRequest, KeyspaceMode, Reason};

use crate::client::Client;
use crate::error::{Error, Result};

/// A hold on one keyspace.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HoldStatus {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The name and the times of the hold.
    pub hold: HistoryHold,
    /// The most that the hold keeps, counting one replica: the keyspace's change history, which
    /// its holds and its retention share. `None` if a shard has not reported it.
    pub bytes: Option<u64>,
    /// Whether no other hold keeps earlier changes. Otherwise releasing it frees nothing.
    pub is_oldest: bool,
}

impl Client {
    /// Returns the holds on the [keyspaces](Client::keyspaces) that the caller can list.
    ///
    /// # Errors
    /// [`Error::NotApplied`] if no node responds.
    pub async fn holds(&self) -> Result<Vec<HoldStatus>> {
        let mut holds = Vec::new();
        for status in self.keyspaces().await? {
            let keyspace = status.keyspace.unwrap_or_default();
            holds.extend(keyspace.holds.iter().map(|hold| HoldStatus {
                keyspace: keyspace.name.clone(),
                hold: hold.clone(),
                bytes: if hold.is_spent() { Some(0) } else { status.history_bytes },
                is_oldest: !hold.is_spent() && keyspace.held_after() == Some(hold.time),
            }));
        }
        Ok(holds)
    }

    /// Removes the hold `name` from one keyspace or from all. An absent hold is not an error.
    ///
    /// # Errors
    /// `WRONG_MODE` for the hold `standby` while a promotion may need it. After
    /// [`Error::Unknown`], the call can safely be repeated.
    pub async fn release_hold(&self, name: &str, keyspace: Option<&str>) -> Result<()> {
        let statuses = match keyspace {
            Some(keyspace) => vec![self.describe_keyspace(keyspace).await?],
            None => self.keyspaces().await?,
        };
        let mut keyspaces = Vec::new();
        for keyspace in statuses.into_iter().filter_map(|it| it.keyspace) {
            if keyspace.holds.iter().all(|hold| hold.name != name) {
                continue;
            }
            if name == STANDBY_HOLD && keyspace.mode() != KeyspaceMode::Active {
                let message = format!(
                    "keyspace {} is in {} mode, and cannot be promoted without the hold {name}; \
                     end it with `kvctl mirror promote` or `kvctl mirror switchover`",
                    keyspace.name,
                    keyspace.mode().name()
                );
                return Err(Error::invalid(Reason::WrongMode, message));
            }
            keyspaces.push(keyspace.name);
        }
        if !keyspaces.is_empty() {
            let name = name.to_owned();
            self.hold(HoldRequest { keyspaces, name, release: true, ..Default::default() }).await?;
        }
        Ok(())
    }
}
