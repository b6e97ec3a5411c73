//! Compares the state machine with the reference model on random logs.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use quorate_proto::raft::v1::{Command, command::Action};
use quorate_testkit::tier::sample;

use super::{
    build::{OWNERSHIP, SMALL, Shard, Step, lane_log, lane_span, log},
    build_history::record,
    build_txn::txn_log,
    model::{Model, history::History, transactions::locked_by},
    overdue::verdict,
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

fn run(shard: Shard, steps: &[Step]) -> Result<(), TestCaseError> {
    run_judged(shard, steps, &[])
}

/// `leaders` has the expiry clock of each step's leader, and whether its memory is cold.
fn run_judged(
    mut shard: Shard,
    steps: &[Step],
    leaders: &[(u64, bool)],
) -> Result<(), TestCaseError> {
    let mut model = Model::new(SMALL);
    let mut history = History::default();
    for (at, step) in steps.iter().enumerate() {
        shard.now_ms += step.after_ms;
        let Some(command) = &step.command else { continue };
        if let Some(&(clock_ms, is_cold)) = leaders.get(at) {
            for tick in verdict(&shard, command, clock_ms, is_cold) {
                let (before, shard_epoch) = (shard.records(), OWNERSHIP.shard_epoch);
                let tick = Command { shard: OWNERSHIP.shard, shard_epoch, ..tick };
                shard.now_ms -= 1;
                shard.apply(&tick);
                history.observe(&before, &tick, &shard);
                shard.now_ms += 1;
            }
            model.expire_overdue(command, clock_ms);
        }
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
    #![proptest_config(ProptestConfig { cases: sample(40, 400), ..ProptestConfig::default() })]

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
    fn writes_that_expire_overdue_keys_match_the_model(
        mut steps in txn_log(80),
        leaders in prop::collection::vec((998..1_004u64, any::<bool>()), 80),
    ) {
        let mut shard = Shard::new(SMALL);
        shard.accepts(record(true, 1));
        order_times(&mut steps, shard.now_ms);
        run_judged(shard, &steps, &leaders)?;
    }

    #[test]
    fn appends_match_the_model(steps in lane_log(60)) {
        run(Shard::owning(lane_span(), SMALL), &steps)?;
    }
}
