//! Classifies the errors of a mirror, and names the cluster that they come from.

use quorate_client::api::Reason;

use crate::error::Error;
use crate::transfer::Error as TransferError;

impl Error {
    /// Wraps an error of the source.
    pub(crate) fn of_source(error: TransferError) -> Error {
        match error {
            TransferError::HistoryChanged => Error::Refused(
                "the source is now another cluster, or was rolled back or recovered by force; the \
                 standby keeps its data and can be promoted"
                    .into(),
            ),
            error => Error::Source(error),
        }
    }

    /// Wraps an error of the standby.
    pub(crate) fn of_standby(error: TransferError) -> Error {
        if is_fenced(&error) { Error::Fenced } else { Error::Standby(error) }
    }
}

/// Rewrites the advice in an error of the source, so that it names the source's flags.
pub fn with_source_flags(message: &str) -> String {
    let is_separator = |it: char| !it.is_ascii_alphanumeric() && it != '-' && it != '_';
    let words = message.split_inclusive(is_separator).map(|word| {
        match word.trim_end_matches(is_separator) {
            "--cacert" | "--cert" | "--key" | "--crl" | "--server-name" | "--bearer-file" => {
                word.replacen("--", "--from-", 1)
            }
            name @ ("KVCTL_BEARER_TOKEN" | "KVCTL_TOKEN") => {
                word.replace(name, "--from-bearer-file")
            }
            _ => word.to_owned(),
        }
    });
    words.collect()
}

fn reason(error: &TransferError) -> Option<Reason> {
    match error {
        TransferError::Client(error) => error.reason(),
        _ => None,
    }
}

/// Returns whether a request failed because the mode or its epoch has changed.
pub(crate) fn is_fenced(error: &TransferError) -> bool {
    matches!(error, TransferError::Fenced { .. }) || reason(error) == Some(Reason::WrongMode)
}

/// Returns whether a request failed because its keyspace has been dropped.
pub(crate) fn is_gone(error: &TransferError) -> bool {
    matches!(error, TransferError::KeyspaceGone { .. })
        || reason(error) == Some(Reason::BadKeyspace)
}

/// Returns whether a request needed changes that the cluster no longer has.
pub(crate) fn is_history_lost(error: &TransferError) -> bool {
    matches!(error, TransferError::Compacted { .. } | TransferError::NotRecording { .. })
        || matches!(reason(error), Some(Reason::Compacted | Reason::NotRecording))
}
