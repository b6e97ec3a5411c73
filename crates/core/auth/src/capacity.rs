//! Size limits of the auth state, a single record that every node fetches after each change.
//!
//! The limits are tiered so that range admins cannot block security administrators, and a full
//! state cannot block a revocation. A change that does not grow the state is always allowed.

use prost::Message;
use quorate_proto::v1::{AuthState, Failure, Grant, Reason, Right};

use crate::policy::Principal;

const STATE_BYTES_MAX: usize = 1 << 20;
/// Extra capacity for restrictions: revoking the middle of a range splits one grant into two.
const RESTRICTION_BYTES: usize = 64 << 10;
/// Extra capacity for imports, so that a full export fits beside the user who imports it.
const IMPORT_BYTES: usize = 16 << 10;
/// The size up to which callers without the `security` right may grow the state.
const DELEGATED_BYTES_MAX: usize = 768 << 10;

/// The limit that applies to a change.
#[derive(Clone, Copy)]
pub(crate) enum SizeLimit<'a> {
    /// A range admin. Its grants may use no more than the delegated capacity that stays free, so
    /// it leaves capacity for the admins of other ranges.
    Delegated(&'a Principal),
    /// A security administrator who adds users, roles, tokens or grants.
    Addition,
    /// A security administrator who revokes rights or sets limits.
    Restriction,
    /// A security administrator who imports the users and roles of another cluster.
    Import,
}

impl SizeLimit<'_> {
    /// Checks an edited state whose encoded size was `before`.
    pub fn check(self, state: &AuthState, before: usize) -> Result<(), Failure> {
        let size = state.encoded_len();
        match self {
            _ if size <= before => Ok(()),
            Self::Delegated(admin) => check_share(state, size, admin),
            Self::Addition => check_total(state, size, STATE_BYTES_MAX),
            Self::Restriction => check_total(state, size, STATE_BYTES_MAX + RESTRICTION_BYTES),
            Self::Import => {
                check_total(state, size, STATE_BYTES_MAX + RESTRICTION_BYTES + IMPORT_BYTES)
            }
        }
    }
}

fn check_total(state: &AuthState, size: usize, limit: usize) -> Result<(), Failure> {
    if size <= limit {
        return Ok(());
    }
    let largest = state.roles.iter().map(|role| (role.encoded_len(), &role.name)).max();
    let hint =
        largest.map(|(bytes, name)| format!(" (the largest role, {name}, has {bytes} bytes)"));
    let message = format!(
        "users and roles would have {size} bytes, and the limit is {limit}; remove unused users, \
         tokens or grants{}",
        hint.unwrap_or_default()
    );
    Err(too_large(limit, message))
}

fn check_share(state: &AuthState, size: usize, admin: &Principal) -> Result<(), Failure> {
    let is_administered = |grant: &&Grant| {
        grant.right().is_key_scoped()
            && admin.rights.allow_key(Right::Admin, &grant.keyspace, &grant.start)
    };
    let grants = state.roles.iter().chain(&state.separate_grants).flat_map(|role| &role.grants);
    let used: usize = grants.filter(is_administered).map(Message::encoded_len).sum();
    if size + used <= DELEGATED_BYTES_MAX {
        return Ok(());
    }
    let limit = DELEGATED_BYTES_MAX.saturating_sub(size - used) / 2;
    let message = format!(
        "the grants on the keys that you administer would have {used} bytes, and their share of \
         the auth state is {limit}; revoke unused grants, or ask a user with the right `security`"
    );
    Err(too_large(limit, message))
}

fn too_large(limit: usize, message: String) -> Failure {
    Failure { limit: limit as u64, ..Failure::of(Reason::TooLarge, message) }
}
