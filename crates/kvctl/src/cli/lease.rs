//! The options that tie a write to a lease or a lock.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Args, value_parser};
use quorate_cli_format::records::batch::parse_lease_id;

use crate::encoding::Encoding;
use crate::failure::{Failure, Result};
use crate::wire::txn_operation::Kind;
use crate::wire::{BatchOperation, Program};

/// The option that attaches the written keys to a lease.
#[derive(Clone, Copy, Debug, Args)]
pub struct LeaseArgs {
    /// Delete the written keys when this lease ends (see lease grant)
    #[arg(long = "lease", id = "lease", value_name = "ID", value_parser = parse_lease_id)]
    pub id: Option<u64>,
}

impl LeaseArgs {
    /// Gives the lease to a put or increment that has neither a lease nor a TTL of its own.
    pub fn attach(self, operation: &mut BatchOperation) {
        let has_own = operation.ttl.is_some() || operation.keep_ttl || operation.lease_id != 0;
        if operation.stores_value() && !has_own {
            operation.lease_id = self.id.unwrap_or(0);
        }
    }

    /// Applies [`Self::attach`] to the operations of all branches.
    pub fn attach_all(self, program: &mut Program) {
        for operation in program.then.iter_mut().chain(&mut program.otherwise) {
            match &mut operation.kind {
                Some(Kind::Key(operation)) => self.attach(operation),
                Some(Kind::Nested(program)) => self.attach_all(program),
                _ => {}
            }
        }
    }
}

/// The options that make a write depend on a lock.
#[derive(Clone, Debug, Args)]
pub struct FenceArgs {
    /// Write only while this lock has the --fence; exit code 5 otherwise
    #[arg(long, value_name = "NAME", requires = "fence")]
    lock: Option<OsString>,

    /// Fence of the lock's holder, which kvctl lock puts in QUORATE_FENCE
    #[arg(long, value_name = "N", requires = "lock", value_parser = value_parser!(u64).range(1..))]
    fence: Option<u64>,
}

/// The name of a lock and the fence of its holder.
pub type Fence = (Bytes, u64);

impl FenceArgs {
    /// Returns the fence, if there is one. The lock's name is encoded like a key.
    pub fn decode(&self, encoding: Encoding) -> Result<Option<Fence>> {
        let Some((lock, fence)) = self.lock.as_ref().zip(self.fence) else { return Ok(None) };
        match encoding.decode(lock.as_encoded_bytes()) {
            Ok(name) if name.is_empty() => Err(Failure::usage("--lock must not be empty")),
            Ok(name) => Ok(Some((name, fence))),
            Err(error) => Err(Failure::usage(format!("--lock {error}"))),
        }
    }
}
