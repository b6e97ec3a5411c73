//! The compaction policy: which tables a checkpoint merges with the rows that it writes.
//!
//! A partition is rewritten once a third of it is garbage, or it has grown to twice the size at
//! which partitions are cut. Otherwise its newest tables are merged only when there are too many,
//! so that a row is written about four times in all. A checkpoint does the most urgent merges that
//! fit its allowance, and leaves the others to later ones.
//!
//! Value rows are appended and never overwritten. Their partitions are rewritten only once half of
//! them is garbage, so that at most one byte is copied for each that is freed. They have a smaller
//! allowance of their own: under even overwrites hundreds become due at once, and the checkpoint
//! that rewrote them all would keep writers waiting for seconds.
//!
//! A partition is also rewritten to move its values between sled and files. That uses what the
//! other merges leave of the allowance, and pauses before it reaches the disk's reserve.
//!
//! Another reason is that readers have [skipped](crate::state::skips) its deleted rows too often.
//! It is then cut into small partitions, because the head of a queue will soon be due again.
//!
//! A damaged table and those below it are left as they are until a [patch](super::patch) arrives.

use super::partition::Partition;
use crate::database::{Database, ValueBackend};
use crate::space::{DiskLevel, Space};
use crate::state::skips;

/// More tables slow down scans, and fewer would be merged more often.
const TABLES_MAX: usize = 6;
/// The longest block of rows. A lookup reads one, and each costs sled a few operations.
const BLOCK_BYTES_MAX: u64 = 12 << 10;
/// A checkpoint may copy this many bytes for each that it adds, and one partition more.
const COPIED_PER_ADDED: u64 = 6;
/// The same for value rows, in halves of a byte. Reading and removing a byte counts as one half.
const HALVES_PER_ADDED_VALUE_BYTE: u64 = 3;
/// A partition may hold this fraction of its live bytes as garbage.
const GARBAGE_DIVISOR: u64 = 2;
/// The same while the disk's reserve is in use.
const LOW_DISK_GARBAGE_DIVISOR: u64 = 32;
/// A table of values is a file from this fraction of a partition on, which is 256 KiB. Smaller ones
/// share the sync of their checkpoint, so that many quiet shards need neither files nor syncs.
const FILE_DIVISOR: u64 = 32;
/// A checkpoint's copies may take this fraction of the free disk space.
const FREE_SPACE_DIVISOR: u64 = 4;

/// The sizes of a partition, with the rows that a checkpoint adds.
#[derive(Clone, Debug)]
pub(super) struct PartitionSizes {
    /// The bytes of its tables, newest first.
    pub(super) tables: Vec<u64>,
    /// The bytes of the added rows and tombstones.
    pub(super) added: u64,
    /// The live bytes afterwards.
    pub(super) live: u64,
    /// Whether it has only value rows.
    pub(super) has_values: bool,
    /// Whether one of its tables has a file.
    pub(super) has_files: bool,
    /// The bytes of its largest table that has value rows in sled.
    pub(super) values_in_sled: u64,
    /// See [`Partition::unmergeable`].
    pub(super) unmergeable: usize,
    /// See [`Partition::skips`].
    pub(super) skips: u64,
}

impl PartitionSizes {
    /// Returns the sizes without added rows.
    pub(super) fn of(partition: &Partition) -> PartitionSizes {
        let in_sled = partition.tables.iter().filter(|it| it.has_values() && !it.has_file());
        PartitionSizes {
            tables: partition.tables.iter().map(|table| table.bytes).collect(),
            added: 0,
            live: partition.live_bytes,
            has_values: partition.has_values(),
            has_files: partition.tables.iter().any(|table| table.has_file()),
            values_in_sled: in_sled.map(|table| table.bytes).max().unwrap_or(0),
            unmergeable: partition.unmergeable(),
            skips: partition.skips.get(),
        }
    }

    /// Returns whether its deleted rows have cost readers more than a rewrite would.
    pub(super) fn is_slow_to_read(&self) -> bool {
        self.skip_ratio() > 1.0
    }

    fn skip_ratio(&self) -> f64 {
        // Only verifications and copies scan value rows.
        if self.has_values {
            0.0
        } else {
            self.skips as f64 / skips::rewrite_cost(self.live) as f64
        }
    }
}

/// A merge that a partition needs.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    /// The number of its newest tables to merge.
    tables: usize,
    /// An upper bound on the bytes to copy.
    cost: u64,
    /// How far it exceeds a limit, where 1 is at the limit.
    urgency: f64,
}

/// The limits of one checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    /// The size at which a rewrite starts another partition.
    pub(super) partition_bytes: u64,
    is_disk_low: bool,
    free_bytes: u64,
    /// Whether new large tables of values are files.
    writes_files: bool,
    /// Where existing ones are moved to.
    moves_to: Option<ValueBackend>,
}

impl Policy {
    pub(super) fn current(database: &Database) -> Policy {
        let disk = database.disk();
        let backend = database.value_backend().filter(|_| database.can_write_files());
        let is_disk_low = disk.level() > DiskLevel::Ok;
        let (free_bytes, reserve) = match disk.space() {
            Some(space @ Space { free, .. }) => (free, space.reserve()),
            None => (u64::MAX, 0),
        };
        // Writes are then accepted only because of the free space in sled's file.
        let has_room_only_in_sled = free_bytes < reserve && !is_disk_low;
        Policy {
            partition_bytes: database.partition_bytes(),
            is_disk_low,
            free_bytes,
            writes_files: backend == Some(ValueBackend::File) && !has_room_only_in_sled,
            moves_to: backend.filter(|_| free_bytes >= reserve + reserve / 4),
        }
    }

    /// Returns the size from which a table of values is worth a file.
    fn large_table_bytes(&self) -> u64 {
        self.partition_bytes / FILE_DIVISOR
    }

    /// Returns the size from which a new table of values is a file, or `None` if none is.
    pub(super) fn file_bytes_min(&self) -> Option<u64> {
        self.writes_files.then_some(self.large_table_bytes())
    }

    fn moves(&self, sizes: &PartitionSizes) -> bool {
        match self.moves_to {
            Some(ValueBackend::File) => sizes.values_in_sled >= self.large_table_bytes(),
            Some(ValueBackend::Sled) => sizes.has_files,
            None => false,
        }
    }

    /// Returns the size below which rows do not justify a partition of their own.
    pub(super) fn small_bytes(&self) -> u64 {
        self.partition_bytes / 8
    }

    pub(super) fn block_bytes(&self) -> usize {
        BLOCK_BYTES_MAX.min(self.partition_bytes / 8) as usize
    }

    /// Returns whether a checkpoint that adds nothing could rewrite a partition, to drop garbage or
    /// to move values.
    pub(super) fn rewrites(&self, sizes: &PartitionSizes) -> bool {
        (self.garbage_ratio(sizes) > 1.0 || self.moves(sizes)) && self.can_rewrite(sizes)
    }

    /// Returns whether a partition is undamaged, and the disk has room for its copy.
    pub(super) fn can_rewrite(&self, sizes: &PartitionSizes) -> bool {
        sizes.live <= self.free_bytes / FREE_SPACE_DIVISOR && sizes.unmergeable == 0
    }

    /// Returns a partition's garbage relative to its limit.
    fn garbage_ratio(&self, sizes: &PartitionSizes) -> f64 {
        let divisor = match sizes.has_values {
            _ if self.is_disk_low => LOW_DISK_GARBAGE_DIVISOR,
            true => 1,
            false => GARBAGE_DIVISOR,
        };
        let stored = sizes.tables.iter().sum::<u64>() + sizes.added;
        (stored.saturating_sub(sizes.live) * divisor) as f64 / sizes.live.max(1) as f64
    }

    /// Returns for each partition how many of its newest tables to merge with the added rows. If
    /// that is all of them, the partition is rewritten.
    pub(super) fn plan(&self, partitions: &[PartitionSizes]) -> Vec<usize> {
        let wanted =
            partitions.iter().enumerate().filter_map(|(at, it)| Some((at, self.want(it)?)));
        let mut wanted: Vec<(usize, Wanted)> = wanted.collect();
        wanted.sort_by(|(_, a), (_, b)| b.urgency.total_cmp(&a.urgency));
        let added = |has_values: bool| -> u64 {
            partitions.iter().filter(|it| it.has_values == has_values).map(|it| it.added).sum()
        };
        let mut for_rows = COPIED_PER_ADDED * added(false) + self.partition_bytes;
        let mut for_values = HALVES_PER_ADDED_VALUE_BYTE * added(true) / 2 + self.partition_bytes;
        let (mut merged, mut copied) = (vec![0; partitions.len()], 0);
        for (at, Wanted { tables, cost, .. }) in wanted {
            let PartitionSizes { tables: sizes, has_values, .. } = &partitions[at];
            let (allowance, work) = match *has_values && tables == sizes.len() {
                true => (&mut for_values, cost + sizes.iter().sum::<u64>() / 2),
                false => (&mut for_rows, cost),
            };
            if tables > 0 && *allowance > 0 && copied + cost <= self.free_bytes / FREE_SPACE_DIVISOR
            {
                merged[at] = tables;
                copied += cost;
                *allowance = allowance.saturating_sub(work);
            }
        }
        // A rewrite absorbs small neighbours, or deletions would leave ever more partitions.
        // Values never share a partition with other rows, so that would only copy them.
        let absorbs = |at: usize, small: usize| {
            merged.get(at).is_some_and(|n| *n == partitions[at].tables.len())
                && partitions[at].has_values == partitions[small].has_values
        };
        let is_absorbed = |at: usize| {
            partitions[at].live < self.small_bytes()
                && partitions[at].unmergeable == 0
                && (at > 0 && absorbs(at - 1, at) || absorbs(at + 1, at))
        };
        let tables =
            |at: usize| if is_absorbed(at) { partitions[at].tables.len() } else { merged[at] };
        (0..partitions.len()).map(tables).collect()
    }

    fn want(&self, sizes: &PartitionSizes) -> Option<Wanted> {
        let PartitionSizes { tables, added, live, unmergeable, .. } = sizes;
        let size_ratio = *live as f64 / (2 * self.partition_bytes) as f64;
        let urgency = self.garbage_ratio(sizes).max(size_ratio).max(sizes.skip_ratio());
        if urgency > 1.0 && *unmergeable == 0 {
            return Some(Wanted { tables: tables.len(), cost: *live, urgency });
        }
        let count = tables.len() + usize::from(*added > 0);
        let is_crowded = count > TABLES_MAX;
        // A partition that has to wait for its move must not collect tables meanwhile.
        if self.moves(sizes) && !is_crowded && *unmergeable == 0 {
            return Some(Wanted { tables: tables.len(), cost: *live, urgency: 0.0 });
        }
        let (mut merged, mut bytes) = (0, *added);
        for &table in &tables[..tables.len() - unmergeable] {
            let remaining = tables.len() - merged + usize::from(bytes > 0);
            let is_tiny = *added > 0 && table <= self.partition_bytes / 256;
            if !(is_tiny || is_crowded && (remaining > TABLES_MAX || table <= 2 * bytes)) {
                break;
            }
            (merged, bytes) = (merged + 1, bytes + table);
        }
        let urgency = count as f64 / TABLES_MAX as f64;
        (merged > 0).then_some(Wanted { tables: merged, cost: bytes - added, urgency })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: Policy = Policy {
        partition_bytes: 8_000,
        is_disk_low: false,
        free_bytes: u64::MAX,
        writes_files: false,
        moves_to: None,
    };

    fn sizes(tables: &[u64], added: u64, live: u64) -> PartitionSizes {
        let (has_values, has_files) = (false, false);
        PartitionSizes {
            tables: tables.to_vec(),
            added,
            live,
            has_values,
            has_files,
            values_in_sled: 0,
            unmergeable: 0,
            skips: 0,
        }
    }

    #[test]
    fn only_the_tables_above_a_damaged_one_are_merged() {
        let damaged = |tables, live| PartitionSizes { unmergeable: 2, ..sizes(tables, 100, live) };
        assert_eq!(POLICY.plan(&[damaged(&[100; 6], 100)]), [4]);
        assert!(!POLICY.rewrites(&damaged(&[100; 6], 100)));
        let rewritten = sizes(&[6_000], 0, 1_000);
        assert_eq!(POLICY.plan(&[damaged(&[100; 2], 300), rewritten]), [0, 1], "not absorbed");
    }

    fn merged(tables: &[u64], added: u64, live: u64) -> usize {
        POLICY.plan(&[sizes(tables, added, live)])[0]
    }

    #[test]
    fn a_partition_is_rewritten_for_its_garbage_or_its_size() {
        assert_eq!(merged(&[2_000, 6_000], 1_000, 6_000), 0);
        assert_eq!(merged(&[2_000, 6_000], 1_001, 6_000), 2);
        assert_eq!(merged(&[7_000, 8_000], 1_000, 16_000), 0);
        assert_eq!(merged(&[7_000, 8_000], 1_001, 16_001), 2);
        assert_eq!(merged(&[100, 6_000], 0, 0), 2, "all rows are deleted");
    }

    #[test]
    fn a_partition_is_rewritten_once_its_skips_have_cost_more() {
        let skipped = |skips| PartitionSizes { skips, ..sizes(&[100, 8_000], 0, 7_000) };
        let cost = skips::rewrite_cost(7_000);
        assert_eq!(POLICY.plan(&[skipped(cost), skipped(cost + 1)]), [0, 2]);
        let damaged = PartitionSizes { unmergeable: 1, ..skipped(cost + 1) };
        let values = PartitionSizes { has_values: true, ..skipped(cost + 1) };
        assert_eq!(POLICY.plan(&[damaged, values]), [0, 0]);
    }

    #[test]
    fn values_are_rewritten_once_half_of_them_are_garbage_or_the_disk_is_low() {
        let values = |live| PartitionSizes { has_values: true, ..sizes(&[8_000], 0, live) };
        assert!(!POLICY.rewrites(&values(4_000)));
        assert!(POLICY.rewrites(&values(3_999)));
        assert!(Policy { is_disk_low: true, ..POLICY }.rewrites(&values(7_700)));
    }

    #[test]
    fn values_that_are_due_together_are_rewritten_over_many_checkpoints() {
        let rewritten = |live, added| {
            let values = |sizes| PartitionSizes { has_values: true, ..sizes };
            let mut partitions = vec![values(sizes(&[8_000], 0, live)); 100];
            partitions.push(values(sizes(&[], added, added)));
            POLICY.plan(&partitions).into_iter().sum::<usize>()
        };
        assert_eq!([0, 16_000, 32_000].map(|added| rewritten(3_999, added)), [2, 5, 8]);
        assert_eq!(rewritten(0, 16_000), 8 + 2, "two are absorbed by their neighbours");
    }

    #[test]
    fn the_newest_tables_are_merged_when_they_are_tiny_or_too_many() {
        assert_eq!(merged(&[31, 31, 32, 8_000], 100, 8_194), 2);
        assert_eq!(merged(&[31, 8_000], 0, 8_031), 0, "nothing is added");
        assert_eq!(merged(&[100, 100, 100, 900, 8_000], 100, 9_300), 0);
        assert_eq!(merged(&[100, 100, 100, 900, 1_000, 8_000], 100, 10_300), 3);
        assert_eq!(merged(&[40, 200, 900, 900, 900, 900, 8_000], 0, 11_840), 2);
    }

    #[test]
    fn a_checkpoint_does_the_most_urgent_merges_that_its_allowance_and_the_disk_permit() {
        let with_garbage = |garbage| sizes(&[garbage, 5_000], 0, 5_000);
        let mut partitions = [3_000, 4_000, 2_000, 5_000].map(with_garbage);
        assert_eq!(POLICY.plan(&partitions), [0, 2, 0, 2]);
        assert_eq!(Policy { free_bytes: 20_000, ..POLICY }.plan(&partitions), [0, 0, 0, 2]);
        assert_eq!(Policy { free_bytes: 19_999, ..POLICY }.plan(&partitions), [0; 4]);
        assert!(Policy { free_bytes: 20_000, ..POLICY }.rewrites(&partitions[0]));
        assert!(!Policy { free_bytes: 19_999, ..POLICY }.rewrites(&partitions[0]));
        partitions[2].added = 400;
        assert_eq!(POLICY.plan(&partitions), [2, 2, 0, 2]);
    }

    #[test]
    fn a_rewrite_absorbs_its_small_neighbours() {
        let (small, large) = (sizes(&[999], 0, 999), sizes(&[1_000], 0, 1_000));
        let rewritten = sizes(&[5_000, 5_000], 0, 5_000);
        let partitions = [&small, &small, &rewritten, &large, &small].map(Clone::clone);
        assert_eq!(POLICY.plan(&partitions), [0, 1, 2, 0, 0]);
        let values = PartitionSizes { has_values: true, ..small };
        assert_eq!(POLICY.plan(&[rewritten, values]), [2, 0]);
    }
}
