//! Txn: selects the branches, checks their operations, and runs them.
//!
//! Writes go straight to the rows, where later operations see them. They cannot be undone, so every
//! cause of a refusal is ruled out before the first.

use std::cmp::Ordering;

use bytes::Bytes;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse,
    RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use quorate_proto::raft::v1::EtcdRest;
use quorate_proto::span::KeyRange;

use super::deferred::{deferring, key_value};
use super::range::{self, Extent, Listing, Meter};
use super::rows::{EtcdFailure, EtcdRows};
use crate::change::Lifetime;
use crate::error::ApplyError;
use crate::record::StoredRecord;
use crate::rows::RowView;

/// A change to one key.
pub(crate) struct Mutation<'a> {
    pub key: &'a [u8],
    pub current: Option<&'a StoredRecord>,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    pub lifetime: Lifetime,
    /// The number of operations that ran before.
    pub position: u64,
}

type Apply<'a> = dyn FnMut(Mutation<'_>) -> Result<(), ApplyError> + 'a;

/// The branch that a transaction's compares select.
struct Branch<'t> {
    succeeded: bool,
    /// Each operation, and its own branch if it is a transaction.
    steps: Vec<(&'t Request, Option<Branch<'t>>)>,
}

/// Runs one valid transaction. In its results, the values that are stored apart are
/// [`Deferred`](super::Deferred).
pub struct Evaluator<'m, V> {
    rows: EtcdRows<V>,
    meter: Meter<'m>,
    /// Absent at apply, where a range also sees the transaction's own writes.
    listing: Option<&'m mut Option<Listing>>,
    /// The number of operations that have run.
    position: u64,
    has_changed: bool,
}

impl<'m, V: RowView + Clone> Evaluator<'m, V> {
    /// Runs a transaction without writes. `reserve` returns whether the results may have a given
    /// size. `listing` is that of an earlier page, and is replaced by that of this one. Only a
    /// transaction that is a single range may be read in parts.
    ///
    /// # Errors
    /// A revision is not readable, the results are too large, or a read failed.
    pub fn read(
        rows: EtcdRows<V>,
        txn: &TxnRequest,
        extent: Extent,
        listing: &'m mut Option<Listing>,
        reserve: &'m mut dyn FnMut(usize) -> bool,
    ) -> Result<(TxnResponse, Option<EtcdRest>), EtcdFailure> {
        let mut this = Self::new(rows, Meter::new(reserve));
        (this.listing, this.meter.extent) = (Some(listing), extent);
        let (branch, _) = this.prepare(txn, &[])?;
        let response = this.run(&branch, &mut |_| Ok(()))?;
        Ok((response, Some(this.meter.rest).filter(|rest| rest.keys > 0)))
    }

    /// Runs a transaction at apply. `apply` must make each change visible in `rows`.
    pub(crate) fn write(
        rows: EtcdRows<V>,
        txn: &TxnRequest,
        lease_user: &[u8],
        apply: &mut Apply<'_>,
    ) -> Result<TxnResponse, EtcdFailure> {
        let reserve = &mut |_| true;
        let mut this = Evaluator::new(rows, Meter::new(reserve));
        this.meter.visited = Some((0, 0));
        let (branch, operations) = this.prepare(txn, lease_user)?;
        // A single operation reads everything before it writes. Several are first run without their
        // writes, to check the limits.
        if operations.len() > 1 {
            this.visit_own_puts(&operations)?;
            this.run(&branch, &mut |_| Ok(()))?;
            (this.meter.visited, this.position, this.has_changed) = (None, 0, false);
        }
        this.run(&branch, apply)
    }

    fn new(rows: EtcdRows<V>, meter: Meter<'m>) -> Self {
        Self { rows, meter, listing: None, position: 0, has_changed: false }
    }

    /// Counts what the ranges will read of earlier puts.
    fn visit_own_puts(&mut self, operations: &[&Request]) -> Result<(), EtcdError> {
        let mut puts: Vec<&PutRequest> = Vec::new();
        for operation in operations {
            match operation {
                Request::RequestPut(put) => puts.push(put),
                Request::RequestRange(range) if !puts.is_empty() => {
                    let keys = KeyRange::of(&range.key, &range.range_end);
                    let mut read = puts.iter().filter(|put| keys.contains(&put.key));
                    read.try_for_each(|put| self.meter.visit(&put.key, &put.value))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Selects and checks the operations to run, and also returns them without their nesting.
    fn prepare<'t>(
        &mut self,
        txn: &'t TxnRequest,
        lease_user: &[u8],
    ) -> Result<(Branch<'t>, Vec<&'t Request>), EtcdFailure> {
        let mut operations = Vec::new();
        let branch = self.select(txn, &mut operations)?;
        for operation in &operations {
            if let Request::RequestPut(put) = operation {
                self.check_put(put, lease_user)?;
            }
        }
        for operation in &operations {
            if let Request::RequestRange(range) = operation
                && range.revision > 0
            {
                let revision = range.revision.cast_unsigned();
                match self.meter.extent {
                    Extent::NextPart(_) => self.rows.check_continuable(revision)?,
                    Extent::Whole | Extent::FirstPart => self.rows.check_readable(revision)?,
                }
            }
        }
        Ok((branch, operations))
    }

    fn select<'t>(
        &mut self,
        txn: &'t TxnRequest,
        operations: &mut Vec<&'t Request>,
    ) -> Result<Branch<'t>, EtcdFailure> {
        let mut succeeded = true;
        for compare in &txn.compare {
            succeeded = succeeded && self.compare(compare)?;
        }
        let selected = if succeeded { &txn.success } else { &txn.failure };
        let mut steps = Vec::with_capacity(selected.len());
        for request in selected.iter().filter_map(|it| it.request.as_ref()) {
            if let Request::RequestTxn(nested) = request {
                steps.push((request, Some(self.select(nested, operations)?)));
            } else {
                operations.push(request);
                steps.push((request, None));
            }
        }
        Ok(Branch { succeeded, steps })
    }

    fn compare(&mut self, compare: &Compare) -> Result<bool, EtcdFailure> {
        let mut found = false;
        for row in self.rows.select(&compare.key, &compare.range_end)? {
            let (key, record) = row?;
            self.meter.visit(&key, record.value.inline())?;
            let record = match compare.target() {
                CompareTarget::Value => self.meter.load(&self.rows, &key, record)?,
                _ => record.unloaded(),
            };
            if !holds(compare, &key_value(key, record)) {
                return Ok(false);
            }
            found = true;
        }
        Ok(found
            || compare.target() != CompareTarget::Value && holds(compare, &KeyValue::default()))
    }

    fn check_put(&self, put: &PutRequest, lease_user: &[u8]) -> Result<(), EtcdFailure> {
        if put.lease != 0 {
            let lease = self.rows.live_lease(put.lease.cast_unsigned())?;
            if !lease.ok_or(EtcdError::LeaseNotFound)?.permits(lease_user) {
                return Err(EtcdError::PermissionDenied.into());
            }
        }
        if (put.ignore_value || put.ignore_lease) && self.rows.get(&put.key)?.is_none() {
            return Err(EtcdError::KeyNotFound.into());
        }
        Ok(())
    }

    fn run(
        &mut self,
        branch: &Branch<'_>,
        apply: &mut Apply<'_>,
    ) -> Result<TxnResponse, EtcdFailure> {
        let mut responses = Vec::with_capacity(branch.steps.len());
        for (request, nested) in &branch.steps {
            let response = match (request, nested) {
                (Request::RequestRange(request), _) => {
                    let unused = &mut None;
                    let listing = self.listing.as_deref_mut().unwrap_or(unused);
                    let found = range::read(&self.rows, request, listing, &mut self.meter)?;
                    Response::ResponseRange(RangeResponse { header: self.header(), ..found })
                }
                (Request::RequestPut(put), _) => Response::ResponsePut(self.put(put, apply)?),
                (Request::RequestDeleteRange(delete), _) => {
                    Response::ResponseDeleteRange(self.delete(delete, apply)?)
                }
                (Request::RequestTxn(_), Some(nested)) => {
                    Response::ResponseTxn(self.run(nested, apply)?)
                }
                (Request::RequestTxn(_), None) => continue,
            };
            self.position += 1;
            responses.push(ResponseOp { response: Some(response) });
        }
        let header = Some(ResponseHeader::default());
        Ok(TxnResponse { header, succeeded: branch.succeeded, responses })
    }

    fn put(&mut self, put: &PutRequest, apply: &mut Apply<'_>) -> Result<PutResponse, EtcdFailure> {
        let (key, current) = (&put.key, self.rows.get(&put.key)?);
        current.iter().try_for_each(|record| self.meter.visit(key, record.value.inline()))?;
        let value = Some(match current.as_ref().filter(|_| put.ignore_value) {
            Some(kept) => self.meter.load(&self.rows, key, kept.clone())?.value,
            None => put.value.clone(),
        });
        let lifetime = match put.ignore_lease {
            true => Lifetime::of(current.as_ref()),
            false => Lifetime::new(0, put.lease.cast_unsigned()),
        };
        apply(Mutation {
            key,
            current: current.as_ref(),
            value,
            lifetime,
            position: self.position,
        })?;
        self.has_changed = true;
        let prev_kv = current.filter(|_| put.prev_kv).map(|record| deferring(key.clone(), record));
        Ok(PutResponse { header: self.header(), prev_kv })
    }

    fn delete(
        &mut self,
        delete: &DeleteRangeRequest,
        apply: &mut Apply<'_>,
    ) -> Result<DeleteRangeResponse, EtcdFailure> {
        let mut present = Vec::new();
        for row in self.rows.select(&delete.key, &delete.range_end)? {
            let (key, record) = row?;
            self.meter.visit(&key, record.value.inline())?;
            present.push((key, record));
        }
        let (lifetime, position, deleted) = (Lifetime::default(), self.position, present.len());
        for (key, record) in &present {
            apply(Mutation { key, current: Some(record), value: None, lifetime, position })?;
        }
        self.has_changed |= deleted > 0;
        let returned = present.into_iter().filter(|_| delete.prev_kv);
        let prev_kvs = returned.map(|(key, record)| deferring(key, record)).collect();
        Ok(DeleteRangeResponse { header: self.header(), deleted: deleted as i64, prev_kvs })
    }

    /// The header of an operation, which has the entry's revision from the first change on.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = self.rows.at.revision + u64::from(self.has_changed);
        Some(ResponseHeader { revision: revision.cast_signed(), ..ResponseHeader::default() })
    }
}

/// As in etcd, an unknown target is equal to any operand, and an unknown relation always holds.
fn holds(compare: &Compare, kv: &KeyValue) -> bool {
    use {CompareTarget as Target, TargetUnion as Operand};
    let order = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Value), Some(Operand::Value(value))) => kv.value.cmp(value),
        (Ok(Target::Value), _) => kv.value.len().cmp(&0),
        (Ok(Target::Version), Some(Operand::Version(it))) => kv.version.cmp(it),
        (Ok(Target::Version), _) => kv.version.cmp(&0),
        (Ok(Target::Create), Some(Operand::CreateRevision(it))) => kv.create_revision.cmp(it),
        (Ok(Target::Create), _) => kv.create_revision.cmp(&0),
        (Ok(Target::Mod), Some(Operand::ModRevision(it))) => kv.mod_revision.cmp(it),
        (Ok(Target::Mod), _) => kv.mod_revision.cmp(&0),
        (Ok(Target::Lease), Some(Operand::Lease(it))) => kv.lease.cmp(it),
        (Ok(Target::Lease), _) => kv.lease.cmp(&0),
        (Err(_), _) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
