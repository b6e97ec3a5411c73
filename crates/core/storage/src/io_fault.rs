//! Errors of the operating system that may pass, and so say nothing about data or settings.

use std::fmt::Display;
use std::time::Duration;

use rustix::io::Errno;

/// The time between two attempts while descriptors or memory are short.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The cause of an error that may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoFault {
    /// File descriptors or memory have run out.
    Resources,
    /// The file system or the quota has no room for bytes or files.
    Space,
    /// The device has failed a read or a write.
    Device,
}

impl IoFault {
    /// Finds the cause in an error's message, because sled and several other layers pass on only
    /// the text of an [`std::io::Error`], in its `Display` or its `Debug` form.
    #[must_use]
    pub fn of(error: &impl Display) -> Option<Self> {
        let message = error.to_string();
        let names = |errno: Errno| {
            let code = errno.raw_os_error();
            message.contains(&format!("(os error {code})"))
                || message.contains(&format!("Os {{ code: {code},"))
        };
        let causes = [
            (Errno::MFILE, Self::Resources),
            (Errno::NFILE, Self::Resources),
            (Errno::NOMEM, Self::Resources),
            (Errno::NOSPC, Self::Space),
            (Errno::DQUOT, Self::Space),
            (Errno::IO, Self::Device),
        ];
        causes.into_iter().find(|(errno, _)| names(*errno)).map(|(_, cause)| cause)
    }
}

/// Repeats `step` for as long as it fails for lack of descriptors or memory.
///
/// # Errors
/// Any other error of `step`.
pub fn wait_for_resources<T, E: Display>(mut step: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let mut has_warned = false;
    loop {
        match step() {
            Err(error) if IoFault::of(&error) == Some(IoFault::Resources) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "storage: waiting for file descriptors or memory");
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn the_cause_is_found_in_both_forms_of_an_error() {
        for (errno, cause) in [
            (Errno::MFILE, Some(IoFault::Resources)),
            (Errno::NOMEM, Some(IoFault::Resources)),
            (Errno::NOSPC, Some(IoFault::Space)),
            (Errno::IO, Some(IoFault::Device)),
            (Errno::ACCESS, None),
            (Errno::NOENT, None),
        ] {
            let error = io::Error::from(errno);
            assert_eq!(IoFault::of(&format!("cannot read a file: {error}; try again")), cause);
            assert_eq!(IoFault::of(&format!("it panicked: Io({error:?})")), cause);
        }
    }

    #[test]
    fn only_a_lack_of_resources_is_waited_for() {
        let mut errors = [Errno::MFILE, Errno::NFILE, Errno::NOSPC].into_iter();
        let step = || errors.next().map_or(Ok(()), |errno| Err(io::Error::from(errno)));
        assert_eq!(wait_for_resources(step).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
