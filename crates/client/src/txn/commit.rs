//! The `Commit` request, which executes a one-shot transaction.

use bytes::Bytes;
use quorate_proto::v1::txn_result::Kind;
use quorate_proto::v1::{
    BatchResult, CommitRequest, CommitResponse, Compare, Feature, Program, TxnOperation, TxnResult,
    TxnScanResult,
};

use super::operation::program_methods;
use crate::call::CallOptions;
use crate::client::Client;
use crate::kv::builder::{fence_methods, read_options, require, write_builder};

impl Client {
    /// Starts a one-shot [transaction](crate::txn) over any keys of this handle's keyspace.
    pub fn txn(&self) -> Txn<'_> {
        self.commit(Program::default())
    }

    /// Executes a program as a one-shot transaction.
    pub fn commit(&self, program: Program) -> Txn<'_> {
        Txn::new(self, CommitRequest { program: Some(program), ..CommitRequest::default() })
    }
}

write_builder! {
    /// A request to execute a transaction, created by [`Client::txn`] or [`Client::commit`].
    ///
    /// Like any write, it is applied once however often it is retried. If an earlier attempt was
    /// applied, the response is `replayed` and has only 1 KiB of the values that were read. A
    /// transaction that cannot write uses no session, and always returns its values.
    Txn(CommitRequest) -> CommitResponse,
    before_send prepare
}

impl Txn<'_> {
    program_methods!();
    fence_methods!();

    /// Returns the key with which [`Client::cancel`] resolves an unknown outcome.
    #[must_use]
    pub fn anchor(&self) -> Bytes {
        self.request.program.as_ref().map(Program::anchor).unwrap_or_default()
    }

    fn program_mut(&mut self) -> &mut Program {
        self.request.program.get_or_insert_default()
    }
}

/// Applies the features and options that follow from the complete program.
fn prepare(request: &mut CommitRequest, options: CallOptions) -> CallOptions {
    let program = request.program.get_or_insert_default();
    require(&mut request.required_features, Feature::Transaction);
    if program.has_ttl() {
        require(&mut request.required_features, Feature::Ttl);
    }
    if program.needs_expire() {
        require(&mut request.required_features, Feature::Expire);
    }
    if !program.lease_ids().is_empty() {
        require(&mut request.required_features, Feature::Lease);
    }
    if program.is_read_only() {
        return read_options(options.route, options.deadline);
    }
    if let Some(slot) = &options.slot {
        slot.set_anchor(program.anchor());
    }
    options
}

/// Shortcuts to the results of a transaction.
pub trait CommitResponseExt {
    /// Returns whether all compares held and the `then` branch was applied.
    fn succeeded(&self) -> bool;

    /// Returns one result for each operation of the branch that ran.
    fn results(&self) -> &[TxnResult];

    /// Returns the result of the operation at `index`, if that is an operation on one key.
    fn key_result(&self, index: usize) -> Option<&BatchResult> {
        match &self.results().get(index)?.kind {
            Some(Kind::Key(result)) => Some(result),
            _ => None,
        }
    }

    /// Returns the result of the operation at `index`, if that is a scan.
    fn scan_result(&self, index: usize) -> Option<&TxnScanResult> {
        match &self.results().get(index)?.kind {
            Some(Kind::Scan(result)) => Some(result),
            _ => None,
        }
    }
}

impl CommitResponseExt for CommitResponse {
    fn succeeded(&self) -> bool {
        self.applied && self.result.as_ref().is_some_and(|result| result.succeeded)
    }

    fn results(&self) -> &[TxnResult] {
        self.result.as_ref().map_or(&[], |result| &result.results)
    }
}
