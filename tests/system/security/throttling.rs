//! A user who exceeds a rate limit.

use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use quorate_client::api::change_auth_request::Change;
use quorate_client::api::kv_client::KvClient;
use quorate_client::api::{PrincipalLimits, PutRequest, Reason, SetLimits};
use quorate_client::{Client, ClientConfig};
use quorate_tests::Cluster;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::failure;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::transport::Channel;

use super::{client_of, owns, start};

/// The flooding user's thread. In the other user's runtime, it would add to the measured latency.
static FLOODER: LazyLock<Runtime> = LazyLock::new(|| one_thread(|| {}));

/// A flooding user that takes no CPU time from the nodes, like one on another machine.
pub static IDLE_FLOODER: LazyLock<Runtime> = LazyLock::new(|| one_thread(use_only_idle_time));

fn one_thread(on_start: fn()) -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1).thread_name("flooder").on_thread_start(on_start);
    builder.enable_all().build().expect("a runtime")
}

/// Lets every other thread preempt this one. Only Linux has such a scheduling policy.
fn use_only_idle_time() {
    if let Ok(thread) = std::fs::read_link("/proc/thread-self") {
        let id = thread.file_name().expect("the thread's id");
        let status = Command::new("chrt").args(["--idle", "--pid", "0"]).arg(id).status();
        assert!(status.expect("chrt is installed").success());
    }
}

/// What a flooding user got, and another user's latency before and during the flood.
#[derive(Debug)]
pub struct Flood {
    pub sent_per_second: f64,
    pub served_per_second: f64,
    pub p99_alone: Duration,
    /// While the user only sends what its limit allows.
    pub p99_at_limit: Duration,
    pub p99_beside: Duration,
}

/// The 99th percentile of two seconds of gets.
async fn slowest(client: &Client) -> Duration {
    let (mut times, start) = (Vec::new(), Instant::now());
    while start.elapsed() < Duration::from_secs(2) {
        // Without a pause, the gets alone would use a whole core.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let began = Instant::now();
        client.get("a/1").await.expect("it has no limit");
        times.push(began.elapsed());
    }
    times.sort();
    times[times.len() * 99 / 100]
}

/// The time that ten refused calls take together, of calls that follow each other.
async fn time_of_ten_refusals(is_served: impl AsyncFn() -> bool) -> Duration {
    let (mut times, start) = (Vec::new(), Instant::now());
    while times.len() < 10 {
        let began = Instant::now();
        if !is_served().await {
            times.push(began.elapsed());
        }
        assert!(start.elapsed() < TIMEOUT, "{} were refused", times.len());
    }
    times.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_principal_at_ten_times_its_share_is_throttled() {
    // A debug build on a busy machine may be too slow to exceed a larger share.
    assert_throttled(&FLOODER, 20, 1).await;
}

/// Checks that a user is held to its limit in each of several floods.
pub async fn assert_throttled(flooder: &Runtime, share: u32, rounds: usize) -> Vec<Flood> {
    let cluster = start(&[]).await;
    for user in ["ada", "hog"] {
        cluster.add_user(user, owns("a/")).await;
    }
    let limits = PrincipalLimits { requests_per_second: share.into(), ..Default::default() };
    cluster
        .change_auth(Change::SetLimits(SetLimits { user: "hog".into(), limits: Some(limits) }))
        .await;
    cluster.enable_auth().await;
    let ada = client_of(&cluster, "ada");
    slowest(&ada).await;
    let hog = cluster.certificates().of_user("hog");
    let kv = {
        let _entered = flooder.enter();
        KvClient::new(Cluster::channel_to(&cluster.endpoint(1), Some(&hog)))
    };
    let mut floods = Vec::new();
    for _ in 0..rounds {
        floods.push(flood(flooder, &kv, share, &ada).await);
    }

    // A caller that asks again at once gets ten refusals a second.
    let unary = async || {
        let put = PutRequest { key: "a/2".into(), ..Default::default() };
        kv.clone().put(put).await.is_ok()
    };
    let config = ClientConfig::new([cluster.endpoint(1)]).expect("an endpoint").without_retries();
    let client = Client::new(config.tls(hog, Some("localhost")).expect("the files of TLS"));
    let pipelined = async || client.put("a/2", "").await.is_ok();
    let limits = PrincipalLimits { requests_per_second: 10, ..Default::default() };
    cluster
        .change_auth(Change::SetLimits(SetLimits { user: "hog".into(), limits: Some(limits) }))
        .await;
    for took in [time_of_ten_refusals(unary).await, time_of_ten_refusals(pipelined).await] {
        assert!(took >= Duration::from_secs(1), "{took:?}");
    }
    floods
}

/// Sends `rate` puts per second. Returns the p99 of `other` meanwhile, and their errors.
async fn beside_puts(
    flooder: &Runtime,
    kv: &KvClient<Channel>,
    rate: u32,
    other: &Client,
) -> (Duration, Vec<Option<Status>>) {
    let (kv, (running, measuring)) = (kv.clone(), oneshot::channel::<()>());
    let sender = flooder.spawn(async move {
        let (mut calls, mut ends) = (tokio::task::JoinSet::new(), Vec::new());
        let mut turns = tokio::time::interval(Duration::from_secs(1) / rate);
        while !running.is_closed() {
            turns.tick().await;
            // A busy machine must not pile up calls in this process, which measures too.
            if calls.len() >= 256 {
                ends.extend(calls.join_next().await.map(|end| end.expect("no panic")));
            }
            let (mut kv, put) =
                (kv.clone(), PutRequest { key: "a/2".into(), ..Default::default() });
            calls.spawn(async move { kv.put(put).await.err() });
        }
        ends.extend(calls.join_all().await);
        ends
    });
    // The user's burst is used up after this.
    slowest(other).await;
    let p99 = slowest(other).await;
    drop(measuring);
    (p99, sender.await.expect("no panic"))
}

/// Sends `share` and then ten times as much through `kv`, while `other` measures its latency.
async fn flood(flooder: &Runtime, kv: &KvClient<Channel>, share: u32, other: &Client) -> Flood {
    let (at_limit, _) = beside_puts(flooder, kv, share, other).await;
    let (alone, began) = (slowest(other).await, Instant::now());
    let (beside, ends) = beside_puts(flooder, kv, 10 * share, other).await;
    let (served, time) = (ends.iter().filter(|end| end.is_none()).count(), began.elapsed());
    println!("p99 alone {alone:?}, at the limit {at_limit:?}, beside the flood {beside:?}");
    println!("served {served} of {} in {time:?}", ends.len());
    assert!(served > 0 && served as f64 <= f64::from(share) * (time.as_secs_f64() + 1.0));
    let refused = failure(ends.iter().flatten().next().expect("some are refused"));
    assert!(refused.reason() == Reason::Overloaded && refused.retry_after.is_some(), "{refused:?}");
    // The burst of one second does not count towards the rate.
    let served_per_second = (served as f64 - f64::from(share)) / time.as_secs_f64();
    let sent_per_second = ends.len() as f64 / time.as_secs_f64();
    Flood {
        sent_per_second,
        served_per_second,
        p99_alone: alone,
        p99_at_limit: at_limit,
        p99_beside: beside,
    }
}
