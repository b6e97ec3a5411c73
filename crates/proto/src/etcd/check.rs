//! The checks of a transaction that do not depend on stored data, in etcd's order.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::error::EtcdError;
use crate::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::{RequestOp, TxnRequest};
use crate::limits::{KEY_BYTES_MAX, TXN_DEPTH_MAX, TXN_STEPS_MAX, VALUE_BYTES_CEILING};
use crate::span::KeyRange;

impl TxnRequest {
    /// Checks the form and the limits, and that no key can change twice.
    ///
    /// # Errors
    /// The first violated rule.
    pub fn check(&self) -> Result<(), EtcdError> {
        self.check_form(1, &mut 0)?;
        Writes::of_either_branch(self).map(drop)
    }

    fn check_form(&self, depth: usize, steps: &mut usize) -> Result<(), EtcdError> {
        *steps += self.compare.len() + self.success.len() + self.failure.len();
        require(*steps <= TXN_STEPS_MAX, EtcdError::TooManyOps)?;
        require(depth <= TXN_DEPTH_MAX, EtcdError::TooDeep)?;
        require(self.compare.iter().all(|it| !it.key.is_empty()), EtcdError::EmptyKey)?;
        for operation in self.success.iter().chain(&self.failure) {
            match operation.request.as_ref().ok_or(EtcdError::KeyNotFound)? {
                Request::RequestRange(range) => {
                    require(!range.key.is_empty(), EtcdError::EmptyKey)?;
                    let is_known = SortOrder::try_from(range.sort_order).is_ok()
                        && SortTarget::try_from(range.sort_target).is_ok();
                    require(is_known, EtcdError::InvalidSortOption)?;
                }
                Request::RequestPut(put) => {
                    require(!put.key.is_empty(), EtcdError::EmptyKey)?;
                    require(!put.ignore_value || put.value.is_empty(), EtcdError::ValueProvided)?;
                    require(!put.ignore_lease || put.lease == 0, EtcdError::LeaseProvided)?;
                    require(put.key.len() <= KEY_BYTES_MAX, EtcdError::KeyTooLong)?;
                    require(put.value.len() <= VALUE_BYTES_CEILING, EtcdError::RequestTooLarge)?;
                }
                Request::RequestDeleteRange(delete) => {
                    require(!delete.key.is_empty(), EtcdError::EmptyKey)?;
                }
                Request::RequestTxn(nested) => nested.check_form(depth + 1, steps)?,
            }
        }
        Ok(())
    }
}

/// What some operations may change.
#[derive(Default)]
struct Writes<'t> {
    puts: BTreeSet<&'t [u8]>,
    deletes: Vec<KeyRange>,
}

impl<'t> Writes<'t> {
    fn of_either_branch(txn: &'t TxnRequest) -> Result<Self, EtcdError> {
        Ok(Self::of_branch(&txn.success)?.union(Self::of_branch(&txn.failure)?))
    }

    fn of_branch(operations: &'t [RequestOp]) -> Result<Self, EtcdError> {
        let mut all = Self::default();
        for request in operations.iter().filter_map(|it| it.request.as_ref()) {
            let mut next = Self::default();
            match request {
                Request::RequestRange(_) => continue,
                Request::RequestPut(put) => _ = next.puts.insert(&put.key),
                Request::RequestDeleteRange(delete) => {
                    next.deletes.push(KeyRange::of(&delete.key, &delete.range_end));
                }
                Request::RequestTxn(nested) => next = Self::of_either_branch(nested)?,
            }
            let overlap = !all.puts.is_disjoint(&next.puts)
                || all.deletes_a_put_of(&next)
                || next.deletes_a_put_of(&all);
            require(!overlap, EtcdError::DuplicateKey)?;
            all = all.union(next);
        }
        Ok(all)
    }

    fn deletes_a_put_of(&self, other: &Self) -> bool {
        self.deletes.iter().any(|range| {
            let start = (Bound::Included(&range.start[..]), Bound::Unbounded);
            other.puts.range::<[u8], _>(start).next().is_some_and(|key| range.contains(key))
        })
    }

    fn union(mut self, other: Self) -> Self {
        if self.puts.is_empty() && self.deletes.is_empty() {
            return other;
        }
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
        self
    }
}

fn require(holds: bool, otherwise: EtcdError) -> Result<(), EtcdError> {
    if holds { Ok(()) } else { Err(otherwise) }
}
