//! Translates the owners of leases. A user has another tag in each cluster, but the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use quorate_proto::v1::{LeaseRow, User};

/// Names the owners that are users. The principal of a JWT has the same tag everywhere.
pub(super) fn add_names(leases: &mut [LeaseRow], users: &[User]) {
    let names = BTreeMap::from_iter(users.iter().map(|user| (&user.tag, &user.name)));
    for lease in leases {
        lease.owner = names.get(&lease.owner_tag).copied().cloned().unwrap_or_default();
    }
}

/// Replaces the names by this cluster's tags, and returns those that it lacks. Their leases keep
/// the foreign tag, so that no other user gains them.
pub(super) fn resolve_names(leases: &mut [LeaseRow], users: &[User]) -> Vec<String> {
    if leases.is_empty() {
        return Vec::new();
    }
    let tags = BTreeMap::from_iter(users.iter().map(|user| (user.name.as_str(), &user.tag)));
    let mut unknown = BTreeSet::new();
    for lease in leases {
        let name = mem::take(&mut lease.owner);
        if let Some(&tag) = tags.get(name.as_str()) {
            lease.owner_tag = tag.clone();
        } else if !name.is_empty() {
            unknown.insert(name);
        }
    }
    unknown.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_passes_only_to_the_user_of_the_same_name() {
        let user = |name: &str, tag: &'static str| User {
            name: name.into(),
            tag: tag.into(),
            ..User::default()
        };
        let mut leases = ["a1", "b1", "jwt", ""]
            .map(|tag| LeaseRow { owner_tag: tag.into(), ..LeaseRow::default() });
        add_names(&mut leases, &[user("ann", "a1"), user("bob", "b1")]);
        assert_eq!(resolve_names(&mut leases, &[user("ann", "a2"), user("eve", "e2")]), ["bob"]);
        assert_eq!(leases.map(|lease| lease.owner_tag), ["a2", "b1", "jwt", ""]);
    }
}
