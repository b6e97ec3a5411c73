//! A history indexed by key, which is the input of every check.

use std::collections::BTreeMap;

use crate::history::History;
use crate::timeline::Timeline;
use crate::touch::{Touch, touches};

/// The subhistory of one key.
#[derive(Debug)]
pub(crate) struct Key<'h> {
    /// The accesses, in invocation order.
    pub(crate) touches: Vec<Touch<'h>>,
    pub(crate) timeline: Timeline,
}

/// A history indexed by key.
#[derive(Debug)]
pub(crate) struct View<'h> {
    pub(crate) history: &'h History,
    pub(crate) keys: BTreeMap<&'h str, Key<'h>>,
}

impl<'h> View<'h> {
    pub(crate) fn of(history: &'h History) -> View<'h> {
        let keys = touches(history).into_iter().map(|(name, touches)| {
            let timeline = Timeline::of(&touches);
            (name, Key { touches, timeline })
        });
        View { history, keys: keys.collect() }
    }

    /// Formats an operation for a finding.
    pub(crate) fn tell(&self, operation: usize) -> String {
        self.history.operations[operation].to_string()
    }
}
