//! Process and system statistics from `/proc`. Each function returns `None` if its file is missing.

use std::fs;

/// The unit of CPU times in `/proc`, which does not depend on the kernel's timer frequency.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns an id that changes at each boot of the machine.
#[must_use]
pub fn boot_id() -> Option<String> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let id = id.trim();
    (!id.is_empty()).then(|| id.to_owned())
}

/// Returns the resident memory of this process.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    size_field(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")
}

/// Parses a line such as `MemTotal:  16384 kB` into bytes.
pub(crate) fn size_field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the number of file descriptors that this process has open.
#[must_use]
pub fn open_files() -> Option<u64> {
    Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

/// Returns the user and system CPU time of this process.
#[must_use]
pub fn process_cpu_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // Fields 14 and 15. Field 2, the command in parentheses, may contain spaces.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) as f64 / TICKS_PER_SECOND)
}

/// Returns how long the machine's CPUs have been busy since boot, on average.
#[must_use]
pub fn machine_cpu_seconds() -> Option<f64> {
    busy_seconds(&fs::read_to_string("/proc/stat").ok()?)
}

/// See proc_stat(5): one line with the totals, then one for each CPU.
fn busy_seconds(stat: &str) -> Option<f64> {
    let mut lines = stat.lines().filter(|line| line.starts_with("cpu"));
    let fields = lines.next()?.split_whitespace().skip(1).map_while(|it| it.parse().ok());
    let [user, _nice, system, _idle, _iowait, irq, softirq, steal, ..] =
        fields.collect::<Vec<f64>>()[..]
    else {
        return None;
    };
    Some((user + system + irq + softirq + steal) / TICKS_PER_SECOND / lines.count().max(1) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_time_is_averaged_over_the_cpus() {
        let stat = "cpu  300 7 200 7 7 50 30 20 7 7\ncpu0 1 1\ncpu1 1 1\nintr 9 9\n";
        assert_eq!((busy_seconds(stat), busy_seconds("cpu 1 2")), (Some(3.0), None));
        assert_eq!(machine_cpu_seconds().is_some(), cfg!(target_os = "linux"));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_boot_id_does_not_change_while_the_machine_runs() {
        let id = boot_id().unwrap();
        assert_eq!(id.len(), 36, "{id}");
        assert_eq!(boot_id(), Some(id));
    }
}
