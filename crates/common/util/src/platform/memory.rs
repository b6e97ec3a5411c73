//! Detects the memory limit of this process.

use std::path::Path;

use crate::platform::proc::size_field;

/// Returns the smallest of the machine's memory and the limits of this process's control groups, in
/// bytes, or `None` if the system reports none of them.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    limit_under(Path::new("/"))
}

fn limit_under(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).ok();
    let machine = read("proc/meminfo").and_then(|text| size_field(&text, "MemTotal:"));
    let limits = read("proc/self/cgroup").unwrap_or_default();
    let groups = limits.lines().flat_map(|line| cgroup_files(line).into_iter());
    let limit = groups.filter_map(|path| read(&path)).filter_map(|text| cgroup_limit(&text)).min();
    machine.into_iter().chain(limit).min()
}

/// Returns the limit files of the cgroup in a line of `/proc/self/cgroup` and of its ancestors. The
/// root is always included, because a container often sees the host's path while its own cgroup is
/// mounted at the root.
fn cgroup_files(line: &str) -> Vec<String> {
    let mut fields = line.splitn(3, ':');
    let (Some(_), Some(controllers), Some(path)) = (fields.next(), fields.next(), fields.next())
    else {
        return Vec::new();
    };
    let (top, file) = if controllers.is_empty() {
        ("sys/fs/cgroup", "memory.max")
    } else if controllers.split(',').any(|name| name == "memory") {
        ("sys/fs/cgroup/memory", "memory.limit_in_bytes")
    } else {
        return Vec::new();
    };
    Path::new(path.trim_start_matches('/'))
        .ancestors()
        .map(|group| Path::new(top).join(group).join(file).to_string_lossy().into_owned())
        .collect()
}

/// Parses the limit of a control group: bytes, or `max` for none.
fn cgroup_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok()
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
