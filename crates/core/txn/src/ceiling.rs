//! Keeps a log time that is far ahead of the clocks from spreading to other shards.

use std::time::Duration;

use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::LogTime;
use tokio::time::sleep;

use crate::environment::Replica;

/// How long a request waits for the ceiling to rise.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Waits until the replica may stamp an entry above `time`.
pub(crate) async fn reach(replica: &dyn Replica, time: LogTime) -> Result<(), Failure> {
    if time <= replica.watermark().log_time {
        return Ok(());
    }
    let ceiling = replica.ceiling();
    let gap = Duration::from_millis(time.millis().saturating_sub(ceiling.millis()));
    if gap > WAIT_MAX {
        return Err(time_ahead(time, ceiling));
    }
    if !gap.is_zero() {
        sleep(gap).await;
    }
    Ok(())
}

pub(crate) fn time_ahead(time: LogTime, ceiling: LogTime) -> Failure {
    let message = format!(
        "log time {time} is {} ms ahead of what the clocks allow; correct the clocks, or run \
         `kvctl time accept {}`",
        time.millis().saturating_sub(ceiling.millis()),
        time.millis() + 1,
    );
    Failure { log_time: time.0, ..Failure::of(Reason::TimeAhead, message) }
}
