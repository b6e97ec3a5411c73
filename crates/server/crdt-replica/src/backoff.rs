//! The delays between attempts of background work.

use std::time::Duration;

use quorate_util::backoff::Backoff;

pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
