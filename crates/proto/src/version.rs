//! Version and build of this program.

use std::sync::atomic::{AtomicU32, Ordering};

/// The version, such as `0.1.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The highest feature level of this program: of the commands that it applies, and what it names in
/// a Hello. Commands of a level are proposed once the cluster version of the map has reached it.
pub const FEATURE_LEVEL: u32 = 4;

/// The feature level from which on a cluster changes its nodes and moves its replicas.
pub const SHAPE_LEVEL: u32 = 3;

/// The feature level from which on the meta group has keys, such as that of the auth state, and
/// sessions have principals.
pub const AUTH_LEVEL: u32 = 4;

static LEVEL_OF_PROCESS: AtomicU32 = AtomicU32::new(FEATURE_LEVEL);

/// The feature level of this process: [`FEATURE_LEVEL`], unless it pretends another one.
#[must_use]
pub fn feature_level() -> u32 {
    LEVEL_OF_PROCESS.load(Ordering::Relaxed)
}

/// Makes this process one of another feature level, for the whole-system tests: they need nodes of
/// older and newer versions.
pub fn pretend_feature_level(level: u32) {
    LEVEL_OF_PROCESS.store(level, Ordering::Relaxed);
}

/// The build target and profile, for people: `x86_64-linux release`.
#[must_use]
pub fn build() -> String {
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    format!("{}-{} {profile}", std::env::consts::ARCH, std::env::consts::OS)
}
