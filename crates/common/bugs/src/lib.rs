//! Seeded bugs and crash points for debug builds.
//!
//! Enabling one deliberate bug at a time shows that the tests can detect it; see
//! docs/internals/contributing.md#seeded-bugs. Each bug is declared and added by a patch in
//! `tests/bugs`; the product contains none.
//!
//! A patch of the Raft core gets a [`Bugs`] with its configuration, and the others call `selected`.
//! The check comes last in a condition, because every hit is counted:
//!
//! ```text
//! if entries > 0 && selected().is(Bug::AcknowledgesBeforeWriting) { … }
//! ```
//!
//! In a release build, `Bugs` is zero-sized and no bug can be selected.

mod crash_points;

#[cfg(debug_assertions)]
use std::sync::atomic::{AtomicU64, Ordering};
#[cfg(debug_assertions)]
use std::sync::{PoisonError, RwLock};

pub use crash_points::{CrashPoint, crash_point, is_held};

/// Declares the bugs and the names that select them.
macro_rules! bugs {
    ($($(#[doc = $description:literal])+ $bug:ident = $name:literal,)+) => {
        /// A seeded bug. At most one is enabled per run.
        #[cfg_attr(
            any(test, debug_assertions),
            derive(Clone, Copy, Debug, PartialEq, Eq, Hash)
        )]
        pub enum Bug {
            $($(#[doc = $description])+ $bug,)+
        }

        /// The name, variant and description of every bug.
        #[cfg(any(test, debug_assertions))]
        const ALL: &[(&str, Bug, &str)] = &[$(($name, Bug::$bug, concat!($($description),+)),)+];
    };
}

bugs! {
    /// Changes nothing. It lets the selection be tested without the patches.
    Harmless = "harmless",
}

/// The environment variable that selects a bug; `None` in a release build.
pub const VARIABLE: Option<&str> =
    if cfg!(debug_assertions) { Some("QUORATE_SEEDED_BUG") } else { None };

/// The enabled bug, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bugs {
    #[cfg(debug_assertions)]
    chosen: Option<Bug>,
}

/// The process-wide hit count. It is kept outside `Bugs`, so that hits do not affect equality.
#[cfg(debug_assertions)]
static REACHED: AtomicU64 = AtomicU64::new(0);

#[cfg(debug_assertions)]
static SELECTED: RwLock<Bugs> = RwLock::new(Bugs { chosen: None });

/// Selects the bug of this process.
#[cfg(debug_assertions)]
pub fn select(bugs: Bugs) {
    *SELECTED.write().unwrap_or_else(PoisonError::into_inner) = bugs;
}

/// Returns the bug of this process.
#[cfg(debug_assertions)]
#[must_use]
pub fn selected() -> Bugs {
    *SELECTED.read().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(debug_assertions)]
impl Bugs {
    /// Selects a bug by name.
    ///
    /// # Errors
    /// Returns a message that lists the valid names.
    pub fn named(name: &str) -> Result<Self, String> {
        let found = ALL.iter().find(|(known, ..)| *known == name);
        found.map(|(_, bug, _)| Self { chosen: Some(*bug) }).ok_or_else(|| {
            let names: Vec<&str> = ALL.iter().map(|(name, ..)| *name).collect();
            format!("there is no seeded bug {name}; expected one of {}", names.join(", "))
        })
    }

    /// Returns the description of the named bug.
    #[must_use]
    pub fn description(name: &str) -> Option<&'static str> {
        ALL.iter().find(|(known, ..)| *known == name).map(|(.., description)| description.trim())
    }

    /// Returns how often the bug has triggered in this process.
    #[must_use]
    pub fn reached() -> u64 {
        REACHED.load(Ordering::Relaxed)
    }

    /// Returns whether `bug` is enabled, and counts a hit if so.
    #[must_use]
    pub fn is(self, bug: Bug) -> bool {
        self.when(bug, || true)
    }

    /// Like [`Self::is`], with an extra condition that is evaluated only if `bug` is enabled.
    #[must_use]
    pub fn when(self, bug: Bug, holds: impl FnOnce() -> bool) -> bool {
        let triggers = self.chosen == Some(bug) && holds();
        if triggers {
            REACHED.fetch_add(1, Ordering::Relaxed);
        }
        triggers
    }
}

#[cfg(not(debug_assertions))]
impl Bugs {
    /// Selects a bug by name.
    ///
    /// # Errors
    /// Always fails in a release build.
    pub fn named(name: &str) -> Result<Self, String> {
        Err(format!("there is no seeded bug {name}; this build has none"))
    }

    /// Always 0 in a release build.
    #[must_use]
    pub fn reached() -> u64 {
        0
    }

    /// Always `false` in a release build.
    #[inline(always)]
    #[must_use]
    pub fn is(self, _: Bug) -> bool {
        false
    }

    /// Always `false` in a release build; the condition is not evaluated.
    #[inline(always)]
    #[must_use]
    pub fn when(self, _: Bug, _holds: impl FnOnce() -> bool) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique() {
        let names: BTreeSet<&str> = ALL.iter().map(|(name, ..)| *name).collect();
        assert_eq!(names.len(), ALL.len());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn a_name_chooses_one_bug_and_each_time_is_counted() {
        for (name, bug, _) in ALL {
            let bugs = Bugs::named(name).expect("it is one");
            let before = Bugs::reached();
            assert!(bugs.is(*bug), "{name}");
            assert!(!bugs.when(*bug, || false), "{name}");
            assert_eq!(Bugs::reached(), before + 1, "{name}");
            assert_eq!(ALL.iter().filter(|(_, other, _)| bugs.is(*other)).count(), 1, "{name}");
        }
        let unknown = Bugs::named("none").expect_err("there is none of this name");
        assert!(ALL.iter().all(|(name, ..)| unknown.contains(name)), "{unknown}");
        assert!(!Bugs::default().is(Bug::Harmless));
    }

    #[cfg(debug_assertions)]
    #[test]
    fn the_selection_holds_for_every_thread() {
        assert_eq!(selected(), Bugs::default());
        let bugs = Bugs::named("harmless").expect("it is one");
        select(bugs);
        assert_eq!(std::thread::spawn(selected).join().expect("it does not panic"), bugs);
    }

    #[cfg(not(debug_assertions))]
    #[test]
    fn a_release_build_has_no_bug() {
        assert_eq!(size_of::<Bugs>(), 0);
        assert_eq!(VARIABLE, None);
        for (name, bug, _) in ALL {
            let called = || panic!("the condition of {name} is looked at");
            assert!(!Bugs::default().is(*bug) && !Bugs::default().when(*bug, called), "{name}");
        }
    }
}
