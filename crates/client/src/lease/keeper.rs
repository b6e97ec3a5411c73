//! The task that renews the leases of one keyspace in batches.
//!
//! Renewals bypass the retry loop, whose flow control, budget and soft timeouts could outlast a
//! short lease. A late renewal is not abandoned, but also sent to the next node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::limits::{KEEP_ALIVE_IDS_MAX, TIMEOUT_DEFAULT};
use quorate_proto::v1::{KeepAliveRequest, Reason};
use tokio::task::JoinSet;
use tonic::{Code, Request};

use crate::attempt::AttemptError;
use crate::client::Client;
use crate::cluster::attempt;
use crate::long_call::{Rotation, observe_failure, time_until};
use crate::pool::Connection;
use crate::renewals::Schedule;
use crate::router::Route;
use crate::rpc::Rpc;

/// The minimum time between two passes over the schedule.
const PASS_INTERVAL: Duration = Duration::from_millis(20);

pub(super) async fn run(client: Client, schedule: Arc<Schedule>) {
    let mut rotation = Rotation::default();
    let mut next_node = || rotation.next(&client.inner.router, Route::Replica, |_| None);
    let (mut node, mut round) = (next_node(), 0);
    let mut requests = JoinSet::new();
    loop {
        wait_until_due(&schedule).await;
        while requests.try_join_next().is_some() {}
        let last_round = round;
        let mut due = schedule.take_due(Instant::now(), &mut round);
        if round != last_round {
            node = next_node();
        }
        let Ok(node) = &node else { continue };
        // A switchover carries leases over, so another cluster may well renew them.
        client.inner.identify_in_background(node);
        due.iter_mut().for_each(|group| group.sort_unstable());
        for batch in due.iter().flat_map(|group| group.chunks(KEEP_ALIVE_IDS_MAX)) {
            // A later response would be of no use to the shortest lease.
            let timeout = (batch[0].0 * 2 / 3).min(TIMEOUT_DEFAULT);
            let ids = batch.iter().map(|(_, id)| *id).collect();
            requests.spawn(renew(client.clone(), schedule.clone(), node.clone(), ids, timeout));
        }
    }
}

async fn wait_until_due(schedule: &Schedule) {
    loop {
        tokio::time::sleep(PASS_INTERVAL).await;
        let wait = time_until(schedule.next_due());
        if wait.is_zero() || tokio::time::timeout(wait, schedule.changed.notified()).await.is_err()
        {
            return;
        }
    }
}

async fn renew(
    client: Client,
    schedule: Arc<Schedule>,
    node: Arc<Connection>,
    ids: Vec<u64>,
    timeout: Duration,
) {
    let keyspace = client.keyspace_name().to_owned();
    let message = KeepAliveRequest { ids: ids.clone(), keyspace, ..Default::default() };
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    let sent = Instant::now();
    match attempt(&node, sent + timeout, |channel| KeepAliveRequest::send(channel, request)).await {
        Ok(response) => {
            if response.unavailable.len() < ids.len() {
                client.inner.outage.record_success();
            } else {
                let error = AttemptError::local(Reason::NoLeader, "no lease can be renewed");
                client.inner.outage.record_failure(&error, sent);
            }
            schedule.record_response(sent, &response);
        }
        Err(error) => {
            tracing::debug!(leases = ids.len(), error = error.message, "keep-alive: failed");
            if error.code == Code::Unauthenticated {
                client.inner.login.report_rejection();
            } else if error.is_timeout() && node.is_unresponsive_since(sent) {
                node.mark_suspect();
            }
            observe_failure(&client.inner, &error);
            client.inner.outage.record_failure(&error, sent);
            schedule.record_failure(&ids, &error.message);
        }
    }
}
