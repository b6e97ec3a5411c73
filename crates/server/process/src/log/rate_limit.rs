//! Rate limiting of log lines per call site.

use std::collections::HashMap;
use std::fmt;
use std::time::Instant;

use parking_lot::Mutex;
use quorate_util::token_bucket::TokenBucket;
use tracing::Event;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};

/// Lines that a call site may log in a burst.
const BURST: f64 = 50.0;
const LINES_PER_SECOND: f64 = 1.0;
/// Maximum characters quoted from a suppressed message.
const SAMPLE_CHARS: usize = 100;

/// Tracks each call site that has logged, so its size is bounded by the code.
#[derive(Debug, Default)]
pub(super) struct CallsiteLimiter {
    callsites: Mutex<HashMap<Identifier, CallsiteState>>,
}

#[derive(Debug)]
struct CallsiteState {
    bucket: TokenBucket,
    /// Lines suppressed since the last report. `like` is the message of the first.
    suppressed: u64,
    like: String,
}

impl CallsiteLimiter {
    /// Returns whether `event` should be logged.
    pub(super) fn admits(&self, event: &Event<'_>) -> bool {
        self.admits_at(event.metadata().callsite(), Instant::now(), || message(event))
    }

    fn admits_at(&self, callsite: Identifier, now: Instant, like: impl FnOnce() -> String) -> bool {
        let mut callsites = self.callsites.lock();
        let new = || CallsiteState {
            bucket: TokenBucket::full(LINES_PER_SECOND, BURST, now),
            suppressed: 0,
            like: String::new(),
        };
        let callsite = callsites.entry(callsite).or_insert_with(new);
        let admitted = callsite.bucket.try_take(now);
        if !admitted {
            if callsite.suppressed == 0 {
                callsite.like = like();
            }
            callsite.suppressed += 1;
        }
        admitted
    }

    /// Logs how many lines were suppressed since the last report.
    pub(super) fn report(&self) {
        for (count, like) in self.take() {
            tracing::warn!(count, like, "{}", super::LINES_LEFT_OUT);
        }
    }

    fn take(&self) -> Vec<(u64, String)> {
        // Do not block: a thread that panics while holding the lock also gets here.
        let Some(mut callsites) = self.callsites.try_lock() else { return Vec::new() };
        let suppressed = callsites.values_mut().filter(|callsite| callsite.suppressed > 0);
        suppressed
            .map(|callsite| {
                (std::mem::take(&mut callsite.suppressed), std::mem::take(&mut callsite.like))
            })
            .collect()
    }
}

fn message(event: &Event<'_>) -> String {
    struct Message(String);
    impl Visit for Message {
        fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
            if field.name() == "message" {
                self.0 = format!("{value:?}").chars().take(SAMPLE_CHARS).collect();
            }
        }
    }
    let mut message = Message(String::new());
    event.record(&mut message);
    message.0
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tracing::callsite::Callsite;

    use super::*;

    fn callsite(number: usize) -> Identifier {
        // A call site each.
        let sites: [&dyn Callsite; 2] = [
            tracing::callsite!(name: "one", kind: tracing::metadata::Kind::EVENT, fields: message),
            tracing::callsite!(name: "two", kind: tracing::metadata::Kind::EVENT, fields: message),
        ];
        sites[number].metadata().callsite()
    }

    #[test]
    fn a_place_logs_a_burst_and_then_a_line_each_second_and_says_what_it_left_out() {
        let limiter = CallsiteLimiter::default();
        let began = Instant::now();
        let lines = |place_number: usize, seconds: u64, lines: usize| {
            let now = began + Duration::from_secs(seconds);
            (0..lines)
                .filter(|number| {
                    limiter.admits_at(callsite(place_number), now, || format!("line {number}"))
                })
                .count()
        };
        assert_eq!(lines(0, 0, 100), 50);
        assert_eq!(lines(1, 0, 10), 10, "another place has a limit of its own");
        assert_eq!(limiter.take(), [(50, "line 50".to_owned())]);
        assert_eq!(limiter.take(), []);
        assert_eq!(lines(0, 3, 100), 3);
        assert_eq!(limiter.take(), [(97, "line 3".to_owned())]);
        assert_eq!(lines(0, 1_000, 51), 50, "a quiet place may log a burst again, and no more");
    }
}
