//! Compares the state machine with the reference model on random logs.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_proto::raft::v1::command::Action;

use super::{
    build::{SMALL, Shard, Step, lane_log, lane_span, log},
    build_history::record,
    build_txn::txn_log,
    model::{Model, history::History, transactions::locked_by},
};
use crate::{CommandResponse, LogTime, Rejection};

fn without_message(response: CommandResponse) -> CommandResponse {
    match response {
        CommandResponse::Rejected(Rejection::WrongShard { .. }) => {
            CommandResponse::Rejected(Rejection::WrongShard { detail: String::new() })
        }
        CommandResponse::Rejected(Rejection::KeyLocked(conflict)) => {
            CommandResponse::Rejected(locked_by(&conflict.holder.attempt.id))
        }
        other => other,
    }
}

fn run(mut shard: Shard, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut model = Model::new(SMALL);
    let mut history = History::default();
    for step in steps {
        shard.now_ms += step.after_ms;
        let Some(command) = &step.command else { continue };
        let before = shard.watermark().history.recording.then(|| shard.records());
        let response = without_message(shard.apply(command));
        (model.index, model.now_ms) = (shard.index, shard.now_ms);
        prop_assert_eq!(&response, &model.apply(command), "at {} to {:?}", shard.index, command);
        compare_state(&shard, &model)?;
        if let Some(before) = before {
            history.observe(&before, command, &shard);
        }
    }
    history.check(&shard);
    Ok(())
}

/// Makes times increase and puts each commit before its Resolve, as leaders do.
fn order_times(steps: &mut [Step], mut now_ms: u64) {
    for step in steps {
        step.after_ms += 2;
        now_ms += step.after_ms;
        if let Some(Action::Resolve(it)) = step.command.as_mut().and_then(|it| it.action.as_mut()) {
            let time = &mut it.resolutions[0].commit_time;
            *time = LogTime::from_millis(now_ms - 1).0.min(*time);
        }
    }
}

fn compare_state(shard: &Shard, model: &Model) -> Result<(), TestCaseError> {
    let rows = shard.records();
    prop_assert_eq!(&rows, &model.records());
    let deadlines = rows.into_iter().filter_map(|(key, record)| Some((record.expiry?, key)));
    prop_assert_eq!(BTreeSet::from_iter(shard.deadlines()), BTreeSet::from_iter(deadlines));

    let watermark = shard.watermark();
    let holders = BTreeSet::from_iter(watermark.intents.iter().map(|it| &it.attempt.id));
    prop_assert_eq!(holders, BTreeSet::from_iter(model.intents.iter().map(|it| &it.id)));
    let decisions = watermark.decisions.iter().map(|it| (it.attempt.id.clone(), it.commit_time));
    prop_assert_eq!(&BTreeMap::from_iter(decisions), &model.decisions);
    prop_assert_eq!(watermark.resolved_time(b"", b""), model.resolved_time());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn every_answer_and_row_is_the_models(steps in log(120)) {
        run(Shard::new(SMALL), &steps)?;
    }

    #[test]
    fn transactions_and_expiry_match_the_model(
        mut steps in txn_log(80),
        recording in any::<bool>(),
    ) {
        let mut shard = Shard::new(SMALL);
        if recording {
            shard.accepts(record(true, 1));
            order_times(&mut steps, shard.now_ms);
        }
        run(shard, &steps)?;
    }

    #[test]
    fn appends_match_the_model(steps in lane_log(60)) {
        run(Shard::owning(lane_span(), SMALL), &steps)?;
    }
}
