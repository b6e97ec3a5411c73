//! Output of the commands for leases, locks and elections.

use std::io;
use std::time::Duration;

use serde_json::Value;

use crate::output::format::{Encodings, Format};
use crate::output::json::{Object, millis_up};
use crate::output::table::{Align, Column, Severity, Table};
use crate::output::wire::{GetLeaseResponse, LeaseStatus, LockHolder, std_duration};
use crate::output::{Output, duration};

const LEASES: [Column; 3] =
    [Column("LEASE", Align::Left), Column("TTL", Align::Right), Column("REMAINING", Align::Right)];

/// What a key that has a holder is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// Its raw output is the fence.
    Lock,
    /// Its raw output is the leader's value.
    Election,
}

impl Output {
    /// Prints one line for each lease.
    pub fn leases(&mut self, leases: &[LeaseStatus], default: Format) -> io::Result<()> {
        let mut leases = leases.iter();
        match self.format_or(default) {
            Format::Raw => leases.try_for_each(|lease| self.line(lease.id.to_string())),
            Format::Json => leases.try_for_each(|lease| self.json(&lease_json(lease).into())),
            Format::Tsv => leases.try_for_each(|lease| {
                self.line(cells(lease, |time| millis_up(time).to_string()).join("\t"))
            }),
            Format::Table => {
                let mut table = Table::new(&LEASES);
                leases.for_each(|lease| table.row(Severity::Plain, cells(lease, duration::show)));
                self.table(&table)
            }
        }
    }

    /// Prints `lease show`: the lease, and then one line for each of its keys.
    pub fn lease(&mut self, shown: &GetLeaseResponse, encodings: &Encodings) -> io::Result<()> {
        let format = self.format_or(Format::Table);
        if format == Format::Json {
            let keys = shown.keys.iter().map(|key| Object::new().with_bytes("key", key));
            let object = shown.lease.as_ref().map(lease_json).unwrap_or_default();
            let object = object.with("keys", Value::from_iter(keys)).with("more", shown.more);
            return self.json(&object.into());
        }
        self.leases(shown.lease.as_slice(), format)?;
        if format == Format::Table && !shown.keys.is_empty() {
            self.line("\nKEYS")?;
        }
        shown.keys.iter().try_for_each(|key| self.line(encodings.key_encoding.field(key)))
    }

    /// Prints `lease revoke`. Like `del`, the raw format counts what existed.
    pub fn revoked(&mut self, id: u64, found: bool) -> io::Result<()> {
        match self.format_or(Format::Raw) {
            Format::Raw => self.line(u8::from(found).to_string()),
            Format::Json => self.json(&Object::new().with_lease(id).with("found", found).into()),
            Format::Tsv | Format::Table => {
                self.stream_row(&["LEASE", "FOUND"], &[id.to_string(), found.to_string()])
            }
        }
    }

    /// Prints the holder of a lock. Without one, its fields are empty.
    pub fn holder(
        &mut self,
        kind: LockKind,
        name: &[u8],
        holder: Option<&LockHolder>,
        encodings: &Encodings,
    ) -> io::Result<()> {
        let value = holder.map(|it| &it.value[..]).unwrap_or_default();
        let [fence, lease] =
            holder.map(|it| [it.fence.to_string(), it.lease_id.to_string()]).unwrap_or_default();
        match self.format_or(if kind == LockKind::Lock { Format::Raw } else { Format::Tsv }) {
            Format::Raw if kind == LockKind::Lock => self.line(fence),
            Format::Raw => self.value_line(value, encodings),
            Format::Json => {
                let mut object =
                    Object::new().with_bytes("key", name).with("held", holder.is_some());
                if let Some(it) = holder {
                    object = object.with_bytes("value", value).with("fence", it.fence);
                    object = object.with_lease(it.lease_id);
                }
                self.json(&object.into())
            }
            Format::Tsv | Format::Table => {
                let name = encodings.key_encoding.field(name);
                let cells = [name, encodings.value_encoding.field(value), fence, lease];
                self.stream_row(&["NAME", "VALUE", "FENCE", "LEASE"], &cells)
            }
        }
    }
}

fn times(lease: &LeaseStatus) -> [Duration; 2] {
    [lease.ttl, lease.remaining].map(|time| std_duration(&time.unwrap_or_default()))
}

fn cells(lease: &LeaseStatus, show: fn(Duration) -> String) -> Vec<String> {
    let [ttl, remaining] = times(lease).map(show);
    vec![lease.id.to_string(), ttl, remaining]
}

fn lease_json(lease: &LeaseStatus) -> Object {
    let [ttl, remaining] = times(lease).map(millis_up);
    Object::new().with_lease(lease.id).with("ttl_ms", ttl).with("remaining_ms", remaining)
}
