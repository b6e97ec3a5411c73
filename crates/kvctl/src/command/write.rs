//! Execution and output shared by the write commands.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use serde_json::Value;

use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::encoding::Encoding;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::output::json::{self, Object};
use crate::wire::condition::Expect;
use crate::wire::{AckLevel, Condition, Receipt, StoredValue};

/// Sends a command's only write, using `--write-id` or else a one-shot session, and tracks it as in
/// flight. The optional closure tells whether the response is that of an applied write.
macro_rules! single_write {
    ($context:expr, $call:expr) => {
        $crate::command::write::single_write!($context, $call, |response| response.applied)
    };
    ($context:expr, $call:expr, $is_applied:expr) => {{
        let context: &Context = $context;
        let slot = quorate_client::WriteIdSlot::default();
        let needs_id = context.ack != $crate::wire::AckLevel::Leader;
        let in_flight = context.interrupt.single_write_in_flight(&slot, needs_id);
        let call = match context.retry_write_id() {
            Some(id) => $call.write_id(id),
            None => $call.one_shot(),
        };
        let future = call.note_write_id(&slot).into_future();
        let response = context.wait_for("a response", future).await;
        drop(in_flight);
        if response.as_ref().is_ok_and($is_applied) {
            context.record_applied(slot.get());
        }
        response
    }};
}

/// Adds an optional fence to a request.
macro_rules! fenced {
    ($call:expr, $fence:expr) => {
        match $fence {
            Some((lock, fence)) => $call.fence(lock, fence),
            None => $call,
        }
    };
}

/// Sends the write of `put`, `cas` or `incr` with the TTL, lease and fence of its arguments, and
/// returns its [`WriteOutput`]. It is a macro because the client's builders share no trait.
macro_rules! store {
    ($context:expr, $call:expr, $args:expr) => {{
        let mut call = $call;
        if let Some(ttl) = $args.ttl {
            call = call.ttl(ttl);
        }
        if $args.keep_ttl {
            call = call.keep_ttl();
        }
        if let Some(lease) = $args.lease.id {
            call = call.lease(lease);
        }
        let fence = $args.fence.decode($args.encodings.key_encoding)?;
        let call = $crate::command::write::fenced!(call, fence);
        let response = $crate::command::write::single_write!($context, call)?;
        $crate::command::write::WriteOutput::from(response)
    }};
}

/// The fields common to the responses of all single-key writes.
#[derive(Clone, Debug, Default)]
pub struct WriteOutput {
    /// Whether the write was applied; false only if a condition did not hold.
    pub applied: bool,
    /// Whether the key existed before the write.
    pub found: bool,
    /// The key's current revision, or 0 if it is absent.
    pub revision: u64,
    /// The revision that created the key, or 0 if it is absent.
    pub create_revision: u64,
    /// The log time of the entry at `revision`, or 0.
    pub log_time: u64,
    /// The key's previous value, if requested.
    pub previous: Option<StoredValue>,
    /// The sum, if this is an increment that was applied.
    pub number: Option<i64>,
    /// Whether this is the cached response to an earlier attempt.
    pub replayed: bool,
    pub receipt: Option<Receipt>,
}

/// Implements the conversion of a response into a [`WriteOutput`]. The optional closure
/// computes its `number`.
macro_rules! impl_write_output {
    ($type:ty) => {
        impl_write_output!($type, |response| None);
    };
    ($type:ty, |$response:ident| $number:expr) => {
        impl From<$type> for $crate::command::write::WriteOutput {
            fn from($response: $type) -> Self {
                Self {
                    number: $number,
                    applied: $response.applied,
                    found: $response.found,
                    revision: $response.revision,
                    create_revision: $response.create_revision,
                    log_time: $response.log_time,
                    previous: $response.previous,
                    replayed: $response.replayed,
                    receipt: $response.receipt,
                }
            }
        }
    };
}

pub(super) use {fenced, impl_write_output, single_write, store};

impl WriteOutput {
    pub fn json(&self, key: &[u8]) -> Value {
        Object::new()
            .with_bytes("key", key)
            .with("applied", self.applied)
            .with("found", self.found)
            .with_version(self.revision, self.create_revision, self.log_time)
            .with_some("number", self.number)
            .with_some("previous", self.previous.as_ref().map(json::stored_value))
            .with("replayed", self.replayed)
            .with_receipt(self.receipt.as_ref())
            .into()
    }

    /// Returns whether a delete counts as having removed its key. An early response cannot tell
    /// whether the key existed.
    pub fn removed(&self) -> bool {
        let is_early = self.receipt.as_ref().is_some_and(|it| it.ack() == AckLevel::Leader);
        self.applied && (self.found || is_early)
    }

    /// Returns the value that failed the condition, unless it is absent or was omitted.
    fn conflicting_value(&self) -> Option<&StoredValue> {
        self.previous.as_ref().filter(|stored| !stored.value_omitted)
    }
}

/// Decodes the value to write: the argument, or else the command's input.
pub fn value_from(
    context: &Context,
    argument: Option<&OsStr>,
    encodings: &Encodings,
) -> Result<Bytes> {
    let encoded = match argument {
        Some(value) => value.as_bytes(),
        // Trailing whitespace, such as a newline, is data only in UTF-8.
        None if encodings.value_encoding != Encoding::Utf8 => context.input.trim_ascii_end(),
        None => &context.input,
    };
    encodings.value(encoded).map_err(Failure::usage)
}

/// Converts `--if-absent` and `--if-revision` into a condition.
pub fn condition_from_flags(if_absent: bool, if_revision: Option<u64>) -> Option<Condition> {
    let expect = match (if_absent, if_revision) {
        (true, _) => Expect::Absent(true),
        (false, Some(revision)) => Expect::Revision(revision),
        (false, None) => return None,
    };
    Some(Condition { expect: Some(expect) })
}

/// Reports a write's receipt and any failed condition, and returns the exit code.
pub fn report_write(context: &Context, written: &WriteOutput) -> Exit {
    context.report_receipts(&written.receipt);
    if written.replayed && context.global.verbose {
        context.explain("this is the cached response to an earlier attempt");
    }
    if written.applied {
        return Exit::Done;
    }
    context.explain(match written.found {
        true => format!("not applied: the key is at revision {}", written.revision),
        false => "not applied: the key is absent".into(),
    });
    Exit::No
}

/// Prints the result of storing a value: a confirmation, or the value that failed the
/// condition.
pub fn print_stored(
    output: &mut Output,
    key: &[u8],
    result: &WriteOutput,
    encodings: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&result.json(key)),
        Format::Raw if result.applied => output.line("OK"),
        _ if result.applied => {
            let key = encodings.key_encoding.field(key);
            output.entry("REVISION", &key, &result.revision.to_string())
        }
        format => print_conflict(output, key, result, encodings, format),
    }
}

/// Prints the value that made a condition false. The user did not ask for it, so it is escaped
/// on a terminal.
pub fn print_conflict(
    output: &mut Output,
    key: &[u8],
    result: &WriteOutput,
    encodings: &Encodings,
    format: Format,
) -> io::Result<()> {
    let Some(current) = result.conflicting_value() else { return Ok(()) };
    match format {
        Format::Raw if output.terminal => {
            output.line(encodings.value_encoding.field(&current.value))
        }
        Format::Raw => output.bytes(&encodings.value_encoding.encode(&current.value)),
        _ => output.pair(key, &current.value, encodings),
    }
}
