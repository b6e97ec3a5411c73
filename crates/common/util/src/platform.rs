//! Linux-specific system interfaces, each with a fallback for other Unix systems. The rest of
//! `kvnode` and `kvctl` uses only portable interfaces.

mod children;
mod limits;
mod proc;

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub use children::{adopt_orphans, ignored_signals, process_parents, system_fatal_signals};
pub use limits::{cpu_limit, memory_limit};
pub use proc::{boot_id, machine_cpu_seconds, open_files, process_cpu_seconds, resident_bytes};

/// Returns the time since boot. It includes time spent suspended, so that leases expire on a
/// suspended machine.
#[inline]
#[must_use]
pub fn uptime() -> Duration {
    let time = clock_gettime(cfg_select! {
        target_os = "linux" => ClockId::Boottime,
        // On macOS, unlike Linux, this clock keeps running during sleep.
        _ => ClockId::Monotonic,
    });
    Duration::try_from(time).unwrap_or_default()
}

/// Returns the host name up to its first dot, in lower case.
#[must_use]
pub fn short_host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
    name.split('.').next().unwrap_or_default().to_owned()
}

/// Returns the address of a Unix socket in the abstract namespace.
///
/// # Errors
/// The name is too long, or the system has no abstract namespace.
pub fn abstract_socket_address(name: &[u8]) -> io::Result<SocketAddr> {
    cfg_select! {
        target_os = "linux" => {
            use std::os::linux::net::SocketAddrExt;
            SocketAddr::from_abstract_name(name)
        }
        _ => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("the abstract socket @{} requires Linux", name.escape_ascii()),
        )),
    }
}

/// Creates a writable file on the file system of `directory` that never has a name.
///
/// # Errors
/// It cannot be created, or the system or the file system has no such files.
pub fn unnamed_file(directory: &Path) -> io::Result<File> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::fs::{Mode, OFlags, open};
            let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
            Ok(open(directory, flags, Mode::WUSR)?.into())
        }
        _ => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("an unnamed file in {} requires Linux", directory.display()),
        )),
    }
}

/// Asks the kernel to drop the clean pages that it has cached for a part of a file. It may keep
/// some, and systems other than Linux keep all.
pub fn drop_cached_pages(file: &File, offset: u64, len: NonZeroU64) {
    cfg_select! {
        target_os = "linux" => {
            let _ = rustix::fs::fadvise(file, offset, Some(len), rustix::fs::Advice::DontNeed);
        }
        _ => {
            let _ = (file, offset, len);
        }
    }
}

/// Returns a path that leads to an open file wherever it is moved. The system may not support it.
pub(crate) fn path_of_open(file: &File) -> Option<PathBuf> {
    cfg_select! {
        target_os = "linux" => {
            use std::os::fd::AsRawFd;
            Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into())
        }
        _ => {
            // macOS translates this to the file's current path, so a mount can still hide it.
            use std::os::unix::fs::MetadataExt;
            let stat = file.metadata().ok()?;
            Some(format!("/.vol/{}/{}", stat.dev(), stat.ino()).into())
        }
    }
}

/// Asks the kernel to kill this process when the thread that started it exits. Does nothing on
/// systems other than Linux.
///
/// # Errors
/// The kernel rejects the request.
pub fn kill_on_parent_exit() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}
