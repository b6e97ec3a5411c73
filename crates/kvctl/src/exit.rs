//! Exit codes. Their meanings are a stable interface.

use std::process::ExitCode;

/// The exit code of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Exit {
    /// The command succeeded.
    Done,
    /// A negative result: an absent key, a false condition or an unhealthy cluster.
    No,
    /// Invalid usage: the command line, its input or an argument of the request is wrong.
    Usage,
    /// Unavailable or overloaded, and certainly not applied: a retry is safe.
    Unavailable,
    /// The outcome of a write is unknown.
    Unknown,
    /// Rejected: the same request will be rejected again.
    Refused,
    /// An internal error in kvctl or a node.
    Bug,
    /// Interrupted with Ctrl-C while no write was in flight.
    Interrupted,
    /// The code of the program that `lock` or `elect` ran.
    Child(u8),
}

impl Exit {
    /// The codes in order of decreasing severity. A command with many items exits with the most
    /// severe. Only a bug or an unknown outcome outranks an interruption, which leaves items
    /// unprocessed.
    const BY_SEVERITY: [Exit; 8] = [
        Exit::Bug,
        Exit::Unknown,
        Exit::Interrupted,
        Exit::Unavailable,
        Exit::Refused,
        Exit::Usage,
        Exit::No,
        Exit::Done,
    ];

    /// Returns the more severe of two codes.
    #[must_use]
    pub fn and(self, other: Exit) -> Exit {
        let weight = |exit| Exit::BY_SEVERITY.iter().position(|candidate| *candidate == exit);
        if weight(other) < weight(self) { other } else { self }
    }

    /// Returns the numeric exit code.
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::No => 1,
            Exit::Usage => 2,
            Exit::Unavailable => 3,
            Exit::Unknown => 4,
            Exit::Refused => 5,
            Exit::Bug => 70,
            Exit::Interrupted => 130,
            Exit::Child(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_codes_are_the_documented_ones() {
        let codes = Exit::BY_SEVERITY.map(Exit::code);
        assert_eq!(codes, [70, 4, 130, 3, 5, 2, 1, 0]);
    }

    #[test]
    fn many_items_end_with_the_weightiest_code() {
        let documented = [Exit::Bug, Exit::Unknown, Exit::Unavailable, Exit::Refused, Exit::Usage];
        for (place, heavy) in documented.into_iter().enumerate() {
            for light in documented[place..].iter().copied().chain([Exit::No, Exit::Done]) {
                assert_eq!(heavy.and(light), heavy);
                assert_eq!(light.and(heavy), heavy);
            }
        }
    }
}
