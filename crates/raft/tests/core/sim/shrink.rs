//! Minimises a failing plan.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;
use std::time::{Duration, Instant};

use quorate_bugs::Bugs;

use super::plan::{Line, Plan};
use super::play::{Outcome, play};

thread_local! {
    /// Whether the failures of this thread are not worth a message.
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Simulates a plan without a message if it fails; returns why it does.
pub fn try_to_play(plan: &Plan, bugs: Bugs) -> Result<Outcome, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let ordinary = take_hook();
        set_hook(Box::new(move |failure| {
            if !QUIET.get() {
                ordinary(failure);
            }
        }));
    });
    let before = QUIET.replace(true);
    let result = catch_unwind(AssertUnwindSafe(|| play(plan, bugs)));
    QUIET.set(before);
    result.map_err(|failure| match failure.downcast::<String>() {
        Ok(text) => *text,
        Err(other) => {
            other.downcast::<&str>().map_or_else(|_| String::new(), |it| (*it).to_owned())
        }
    })
}

/// What two failures of one mistake have in common: the words at their beginning.
pub fn kind(failure: &str) -> String {
    let words = failure.chars().filter(|letter| letter.is_alphabetic() || *letter == ' ');
    words.take(40).collect()
}

/// The shortest plan found in this time that fails in the same way.
pub fn shrink(plan: &Plan, failure: &str, bugs: Bugs, time: Duration) -> Plan {
    let end = Instant::now() + time;
    let fails = |plan: &Plan| {
        Instant::now() < end
            && try_to_play(plan, bugs).is_err_and(|other| kind(&other) == kind(failure))
    };
    let mut shortest = plan.clone();
    loop {
        let ticks = shortest.ticks * 3 / 4;
        let lines = shortest.lines.iter().copied();
        let lines = lines.filter(|line| !matches!(line, Line::At(at, _) if *at >= ticks)).collect();
        let shorter = Plan { ticks, lines, ..shortest };
        if ticks == shortest.ticks || !fails(&shorter) {
            break;
        }
        shortest = shorter;
    }
    let mut part = shortest.lines.len().div_ceil(2);
    while part > 0 {
        let (before, mut at) = (shortest.lines.len(), 0);
        while at < shortest.lines.len() {
            let mut shorter = shortest.clone();
            shorter.lines.drain(at..(at + part).min(shortest.lines.len()));
            if fails(&shorter) {
                shortest = shorter;
            } else {
                at += part;
            }
        }
        // Lines that were needed by others may be dropped now.
        if part > 1 || shortest.lines.len() == before {
            part /= 2;
        }
    }
    shortest
}
