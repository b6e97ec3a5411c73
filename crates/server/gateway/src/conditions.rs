//! `If-Match` and `If-None-Match`, as RFC 9110 defines them. Revision 0 is an absent key.

use quorate_proto::hash::key_hash;
use quorate_proto::v1::RevisionList;
use quorate_proto::v1::condition::Expect;
use tonic::codegen::http::HeaderMap;

use crate::error::HttpError;

enum Tags {
    Any,
    Revisions(Vec<u64>),
}

impl Tags {
    /// Also accepts a revision without quotes, which a shell removes.
    fn parse(
        headers: &HeaderMap,
        name: &str,
        accepts_weak: bool,
    ) -> Result<Option<Self>, HttpError> {
        let lines = headers.get_all(name).iter().map(|it| it.to_str().unwrap_or_default());
        let tags = Vec::from_iter(lines.flat_map(|it| it.split(',')).map(str::trim));
        let revision = |tag: &&str| {
            let number = tag.trim_start_matches("W/").trim_matches('"').parse().ok()?;
            Some(if accepts_weak || !tag.starts_with("W/") { number } else { 0 })
        };
        match (&tags[..], tags.iter().map(revision).collect()) {
            ([], _) => Ok(None),
            (["*"], _) => Ok(Some(Self::Any)),
            (_, Some(revisions)) => Ok(Some(Self::Revisions(revisions))),
            (_, None) => {
                Err(HttpError::invalid(name, format!("{name} must be * or ETags, such as \"17\"")))
            }
        }
    }

    fn matches(&self, revision: u64) -> bool {
        match self {
            _ if revision == 0 => false,
            Self::Any => true,
            Self::Revisions(all) => all.contains(&revision),
        }
    }
}

pub(crate) struct Conditions {
    matching: Option<Tags>,
    none_matching: Option<Tags>,
}

impl Conditions {
    pub fn parse(headers: &HeaderMap) -> Result<Self, HttpError> {
        Ok(Self {
            matching: Tags::parse(headers, "If-Match", false)?,
            none_matching: Tags::parse(headers, "If-None-Match", true)?,
        })
    }

    /// Returns the equivalent condition of a write, if there is any. It is part of the content that
    /// an idempotency key identifies, so nodes of all versions must agree on it.
    pub fn of_write(&self) -> Option<Expect> {
        let none_of = |revisions| Expect::RevisionNotIn(RevisionList { revisions });
        let one_of = |revisions| Expect::RevisionIn(RevisionList { revisions });
        // No tag matches an absent key.
        let present = |all: &[u64]| Vec::from_iter(all.iter().copied().filter(|it| *it != 0));
        Some(match (&self.matching, &self.none_matching) {
            (None, None) => return None,
            (None, Some(Tags::Any)) => Expect::Revision(0),
            (Some(Tags::Revisions(all)), None) if all.len() == 1 => {
                Expect::Revision(self.first_guess())
            }
            (Some(Tags::Revisions(all)), _) => {
                one_of(all.iter().copied().filter(|it| self.hold(*it)).collect())
            }
            (Some(Tags::Any), None) => none_of(vec![0]),
            (Some(Tags::Any), Some(Tags::Any)) => one_of(Vec::new()),
            (Some(Tags::Any), Some(Tags::Revisions(all))) => {
                none_of([vec![0], present(all)].concat())
            }
            (None, Some(Tags::Revisions(all))) => none_of(present(all)),
        })
    }

    pub fn if_match_holds(&self, revision: u64) -> bool {
        self.matching.as_ref().is_none_or(|it| it.matches(revision))
    }

    pub fn hold(&self, revision: u64) -> bool {
        self.if_match_holds(revision)
            && self.none_matching.as_ref().is_none_or(|it| !it.matches(revision))
    }

    /// Returns a revision for which they hold, or else one that no key has.
    pub fn first_guess(&self) -> u64 {
        let listed = match &self.matching {
            Some(Tags::Revisions(all)) => &all[..],
            _ => &[0],
        };
        listed.iter().copied().find(|it| self.hold(*it)).unwrap_or(u64::MAX)
    }

    /// Like [`Self::first_guess`], but differs for different conditions, so that a shard notices
    /// the reuse of an idempotency key. Nodes of all versions must agree on it.
    pub fn distinct_guess(&self) -> u64 {
        let text = |tags: &Option<Tags>| match tags {
            None => String::new(),
            Some(Tags::Any) => "*".to_owned(),
            Some(Tags::Revisions(all)) => Vec::from_iter(all.iter().map(u64::to_string)).join(","),
        };
        match (&self.matching, &self.none_matching) {
            (None, Some(Tags::Any)) => self.first_guess(),
            (Some(Tags::Revisions(all)), None) if all.len() == 1 => self.first_guess(),
            // No key has such a revision.
            (some, none) => key_hash(format!("{};{}", text(some), text(none)).as_bytes()) | 1 << 63,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_condition_of_a_write_holds_exactly_if_the_headers_do() {
        let values = ["", "*", "\"0\"", "\"1\"", "W/\"1\"", "\"1\", \"2\"", "W/\"2\", \"3\""];
        for (matching, none_matching) in values.iter().flat_map(|a| values.map(|b| (*a, b))) {
            let mut headers = HeaderMap::new();
            for (name, value) in [("if-match", matching), ("if-none-match", none_matching)] {
                if !value.is_empty() {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            let conditions = Conditions::parse(&headers).unwrap();
            for revision in 0..5 {
                let holds = match conditions.of_write() {
                    None => true,
                    Some(Expect::RevisionIn(list)) => list.revisions.contains(&revision),
                    Some(Expect::RevisionNotIn(list)) => !list.revisions.contains(&revision),
                    Some(other) => other == Expect::Revision(revision),
                };
                assert_eq!(holds, conditions.hold(revision), "{headers:?} at {revision}");
            }
        }
    }
}
