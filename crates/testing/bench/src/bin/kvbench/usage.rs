//! Measures CPU, memory and disk usage on Linux.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// The resource usage of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// User and system CPU time of all threads, including those that have exited.
    pub(super) cpu: Duration,
    /// Resident memory in bytes, including resident pages of mapped files.
    pub(super) resident: u64,
    /// The bytes written to storage, in whole pages. 0 if the kernel does not count them.
    pub(super) written: u64,
}

/// Returns the resource usage of a process.
///
/// # Errors
/// The process does not exist, or its `/proc` files are malformed.
pub(super) fn of_process(pid: u32) -> io::Result<Usage> {
    let malformed = |file: &str| {
        let message = format!("/proc/{pid}/{file} has an unexpected format");
        io::Error::new(io::ErrorKind::InvalidData, message)
    };
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let ticks = cpu_ticks(&stat).ok_or_else(|| malformed("stat"))?;
    let per_second = rustix::param::clock_ticks_per_second().max(1);
    let cpu = Duration::from_secs_f64(ticks as f64 / per_second as f64);
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let resident = resident_bytes(&status).ok_or_else(|| malformed("status"))?;
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    Ok(Usage { cpu, resident, written: written.unwrap_or_default() })
}

/// Returns the mean time that this machine's cores have been idle or waiting for a disk.
///
/// # Errors
/// `/proc/stat` is missing or malformed.
pub(super) fn machine_idle() -> io::Result<Duration> {
    let stat = fs::read_to_string("/proc/stat")?;
    // The first line has the sums.
    let cores = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count() as u64;
    let idle_and_iowait = stat.split_ascii_whitespace().skip(4).take(2).map(str::parse::<u64>);
    let ticks = idle_and_iowait.sum::<Result<u64, _>>().map_err(io::Error::other)?;
    let per_second = (cores * rustix::param::clock_ticks_per_second()).max(1);
    Ok(Duration::from_secs_f64(ticks as f64 / per_second as f64))
}

/// Parses `utime` + `stime`, in clock ticks, from `/proc/PID/stat`.
///
/// The second field is the command name in parentheses. It may contain spaces and parentheses, so
/// fields are counted from the last `)`.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    // Field 3, the state, is the first here; `utime` is field 14 and `stime` field 15.
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let kernel: u64 = fields.next()?.parse().ok()?;
    user.checked_add(kernel)
}

/// Parses `VmRSS`, in bytes, from `/proc/PID/status`. Returns 0 for a zombie, which has none.
fn resident_bytes(status: &str) -> Option<u64> {
    let mut lines = status.lines();
    let Some(line) = lines.find_map(|line| line.strip_prefix("VmRSS:")) else {
        return status.contains("State:").then_some(0);
    };
    parse_size(line)
}

/// Returns the most resident memory of a running process so far, in bytes.
pub(super) fn peak_resident(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    parse_size(status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?)
}

fn parse_size(text: &str) -> Option<u64> {
    let kibibytes: u64 = text.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Returns the bytes allocated to all files under a directory, ignoring files deleted meanwhile.
///
/// # Errors
/// A directory or file cannot be read.
pub(super) fn of_directory(directory: &Path) -> io::Result<u64> {
    /// The unit of `st_blocks`, regardless of the file system's block size.
    const BLOCK: u64 = 512;
    let mut bytes = 0;
    let mut open = vec![directory.to_owned()];
    while let Some(next) = open.pop() {
        let entries = match fs::read_dir(&next) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        for entry in entries {
            let path = entry?.path();
            match fs::symlink_metadata(&path) {
                Ok(metadata) if metadata.is_dir() => open.push(path),
                Ok(metadata) => bytes += metadata.blocks() * BLOCK,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_read_behind_odd_names() {
        let rest = "S 1 2 3 4 5 6 7 8 9 10 250 40 11 12 20 0 9 0 8117 0 0";
        for name in ["etcd", "a b", "a) b (c", ") S 1 2 3", "(", "tokio-runtime-w"] {
            assert_eq!(cpu_ticks(&format!("77 ({name}) {rest}")), Some(290), "{name}");
        }
        for malformed in ["", "77 (etcd", "77 (etcd) S 1 2", "77 (e) S 1 2 3 4 5 6 7 8 9 10 x 1"] {
            assert_eq!(cpu_ticks(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn resident_memory_is_read_in_bytes() {
        let status = "Name:\tVmRSS:\nState:\tS (sleeping)\nVmHWM:\t  90 kB\nVmRSS:\t   12 kB\n";
        assert_eq!(resident_bytes(status), Some(12 * 1024));
        assert_eq!(resident_bytes("Name:\tx\nState:\tZ (zombie)\n"), Some(0));
        assert_eq!(resident_bytes("State:\tS\nVmRSS:\t12 pages\n"), None);
        assert_eq!(resident_bytes(""), None);
    }

    #[test]
    fn this_process_uses_cpu_and_memory() {
        let started = std::time::Instant::now();
        let before = of_process(std::process::id()).unwrap();
        assert!(before.resident > 100_000, "{before:?}");
        let mut sum = 0u64;
        while of_process(std::process::id()).unwrap().cpu == before.cpu {
            sum = (0..100_000).fold(sum, |sum, n| sum.wrapping_mul(31).wrapping_add(n));
            assert!(started.elapsed() < Duration::from_secs(60), "no time is counted: {sum}");
        }
    }

    #[test]
    fn a_directory_counts_with_all_below_it() {
        let home = tempfile::tempdir().unwrap();
        assert_eq!(of_directory(home.path()).unwrap(), 0);
        fs::create_dir_all(home.path().join("a/b")).unwrap();
        fs::write(home.path().join("a/b/c"), vec![1; 100_000]).unwrap();
        fs::File::open(home.path().join("a/b/c")).unwrap().sync_all().unwrap();
        let used = of_directory(home.path()).unwrap();
        assert!((98_304..=200_000).contains(&used), "{used}");
        assert_eq!(of_directory(&home.path().join("none")).unwrap(), 0);
    }
}
