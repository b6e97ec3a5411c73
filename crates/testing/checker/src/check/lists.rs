//! Checks that the last read of each list has every append that was acknowledged before it.

use std::collections::HashSet;

use crate::access::{Access, Effect};
use crate::indexed::IndexedHistory;
use crate::report::Finding;
use crate::step::Action;

pub(crate) fn check(view: &IndexedHistory) -> Vec<Finding> {
    let is_read =
        |it: &&Access| it.effect == Effect::Observed && it.strong && !it.content.is_hidden();
    let mut findings = Vec::new();
    for (name, key) in &view.keys {
        let Some(read) = key.accesses.iter().rfind(is_read) else { continue };
        let present: HashSet<&i64> = read.content.elements().iter().collect();
        let mut lost = Vec::new();
        for write in key.accesses.iter().filter(|access| access.effect != Effect::Failed) {
            match write.action {
                Action::Append(value) if write.effect == Effect::Wrote => {
                    if write.ended < read.begun && !present.contains(&value) {
                        lost.push((value, write.operation));
                    }
                }
                // These may remove elements.
                Action::Put(_) | Action::Delete => {
                    lost.clear();
                    break;
                }
                Action::Append(_) | Action::Get | Action::Add(_) => {}
            }
        }
        findings.extend(lost.into_iter().map(|(value, write)| {
            let what = format!("{name}: the last read lacks {value}");
            view.finding("lost append", &what, &[write, read.operation])
        }));
    }
    findings
}
