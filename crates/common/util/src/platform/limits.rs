//! Detects the memory and CPU limits of this process.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use crate::platform::proc::size_field;

/// Returns the smallest of the machine's memory and the limits of this process's control groups, in
/// bytes, or `None` if the system reports none of them.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    limit_under(Path::new("/"))
}

/// Returns how many CPUs this process can keep busy, which is a fraction under a quota. The quota
/// of a running container can change, so each call reads it again.
#[must_use]
pub fn cpu_limit() -> Option<f64> {
    let cpus = std::thread::available_parallelism().ok()?.get() as f64;
    // The standard library rounds a quota down to whole CPUs.
    let quota = cpu_quota_under(Path::new("/"));
    Some(quota.filter(|quota| *quota < cpus + 1.0).unwrap_or(cpus))
}

fn limit_under(root: &Path) -> Option<u64> {
    let read = |path: PathBuf| read_to_string(path).ok();
    let machine = read(root.join("proc/meminfo")).and_then(|text| size_field(&text, "MemTotal:"));
    let limits = cgroups(root, "memory").into_iter().filter_map(|group| {
        let text = read(group.join("memory.max"));
        // `max` stands for no limit.
        text.or_else(|| read(group.join("memory.limit_in_bytes")))?.trim().parse().ok()
    });
    limits.chain(machine).min()
}

fn cpu_quota_under(root: &Path) -> Option<f64> {
    let quotas = cgroups(root, "cpu").into_iter().filter_map(|group| {
        let read = |file: &str| read_to_string(group.join(file)).ok();
        let version_1 = || Some(read("cpu.cfs_quota_us")? + " " + &read("cpu.cfs_period_us")?);
        let text = read("cpu.max").or_else(version_1)?;
        // `max` and -1 stand for no quota.
        let mut numbers = text.split_whitespace().map(|it| it.parse::<u64>().ok());
        Some(numbers.next()?? as f64 / numbers.next()?? as f64)
    });
    quotas.min_by(f64::total_cmp)
}

/// Returns the directories of this process's cgroups for a controller, and of their ancestors. The
/// top is always included, because a container often sees the host's path while its own cgroup is
/// mounted at the top.
fn cgroups(root: &Path, controller: &str) -> Vec<PathBuf> {
    let (mounts, mut groups) = (root.join("sys/fs/cgroup"), Vec::new());
    for line in read_to_string(root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let top = match controllers {
            "" => mounts.clone(),
            _ if controllers.split(',').any(|name| name == controller) => mounts.join(controller),
            _ => continue,
        };
        groups.extend(Path::new(path.trim_start_matches('/')).ancestors().map(|it| top.join(it)));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a temporary root directory with these files.
    fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    const MEMINFO: (&str, &str) =
        ("proc/meminfo", "MemTotal:       16777216 kB\nMemFree:          1024 kB\n");

    #[test]
    fn the_smallest_cpu_quota_is_used() {
        let quota = |files: &[(&str, &str)]| cpu_quota_under(machine(files).path());
        let v2 = ("proc/self/cgroup", "0::/system/quorate\n");
        let own = ("sys/fs/cgroup/system/quorate/cpu.max", "max 100000\n");
        assert_eq!(quota(&[v2, own]), None);
        assert_eq!(quota(&[v2, own, ("sys/fs/cgroup/system/cpu.max", "4000 50000\n")]), Some(0.08));
        let v1 = ("proc/self/cgroup", "4:cpu,cpuacct:/docker/abc\n");
        let period = ("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
        for (text, expected) in [("-1\n", None), ("150000\n", Some(1.5))] {
            assert_eq!(
                quota(&[v1, period, ("sys/fs/cgroup/cpu/cpu.cfs_quota_us", text)]),
                expected
            );
        }
    }

    #[test]
    fn the_smallest_limit_of_the_machine_and_the_control_groups_is_used() {
        for (name, files, expected) in [
            ("nothing is known", vec![], None),
            ("no control group", vec![MEMINFO], Some(16 << 30)),
            (
                "v2, the group above is smaller",
                vec![
                    MEMINFO,
                    ("proc/self/cgroup", "0::/system/quorate\n"),
                    ("sys/fs/cgroup/system/quorate/memory.max", "max\n"),
                    ("sys/fs/cgroup/system/memory.max", "1073741824\n"),
                ],
                Some(1 << 30),
            ),
            (
                "v2 in a container: the path is the host's, the limit is at the top",
                vec![
                    MEMINFO,
                    ("proc/self/cgroup", "0::/docker/abc\n"),
                    ("sys/fs/cgroup/memory.max", "536870912\n"),
                ],
                Some(512 << 20),
            ),
            (
                "v1 without a limit",
                vec![
                    MEMINFO,
                    ("proc/self/cgroup", "9:name=systemd:/\n4:cpu,memory:/x\n0::/\n"),
                    ("sys/fs/cgroup/memory/x/memory.limit_in_bytes", "9223372036854771712\n"),
                ],
                Some(16 << 30),
            ),
            (
                "v1 with a limit",
                vec![
                    MEMINFO,
                    ("proc/self/cgroup", "4:memory:/x\n"),
                    ("sys/fs/cgroup/memory/x/memory.limit_in_bytes", "268435456\n"),
                ],
                Some(256 << 20),
            ),
        ] {
            assert_eq!(limit_under(machine(&files).path()), expected, "{name}");
        }
    }
}
