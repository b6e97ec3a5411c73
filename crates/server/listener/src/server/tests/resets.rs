//! h2's limits on stream resets close the connections of other callers, but not those of peers.

use futures::FutureExt;
use quorate_raft::NodeId;
use quorate_router::connections::Connections;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;

use super::*;

/// More than each of the limits.
const CALLS: u32 = 2_000;
/// A little longer than h2 ignores data for a stream that it has reset.
const RESETS_REMEMBERED: Duration = Duration::from_millis(5_500);
/// A call of this method makes its caller a peer.
const PEER: &str = "/grpc.health.v1.Health/Check";
const OTHERS: [&str; 2] = ["/no.Such/Method", "/quorate.v1.Kv/Put"];

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The headers of a request. Stream 1 adds them to the HPACK table, and the others refer to that.
fn request(stream: u32, path: &str, flags: u8) -> Vec<u8> {
    let first = [0x83, 0x86, 0x44, path.len() as u8];
    let block = match stream {
        1 => [&first, path.as_bytes(), b"\x5f\x10application/grpc"].concat(),
        _ => vec![0x83, 0x86, 0xbf, 0xbe],
    };
    frame(HEADERS, END_HEADERS | flags, stream, &block)
}

fn streams() -> impl Iterator<Item = u32> {
    (0..CALLS).map(|call| 2 * call + 1)
}

async fn connect(calls_max: u32, budget: u64) -> TcpStream {
    let limits = ConnectionLimits { first_request: LIMITS.idle, ..LIMITS };
    let (address, ..) = TestServer { limits, calls_max, budget, ..TestServer::new() }.start().await;
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    socket
}

/// Waits for a frame. The error is the reason in a GOAWAY that came instead.
async fn wait_for(socket: &mut TcpStream, kind: u8, stream: u32) -> Result<(), String> {
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut payload).await.unwrap();
        if head[3] == GOAWAY {
            return Err(String::from_utf8_lossy(&payload[8..]).into_owned());
        }
        if head[3] == kind && head[5..] == stream.to_be_bytes() {
            return Ok(());
        }
    }
}

fn forwarding_channel(address: SocketAddr) -> Channel {
    let connections = Connections::new(Box::new(|_, _| true), Default::default(), 256);
    connections.request(NodeId(2), &address.to_string(), ()).unwrap().0
}

#[tokio::test]
async fn calls_cancelled_while_a_peer_is_stalled_do_not_end_other_calls() {
    let (started, address) = oneshot::channel();
    let (stall, mut stalls) = mpsc::channel::<std::sync::mpsc::Receiver<()>>(1);
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            started
                .send(serve(ConnectionLimits { first_request: LIMITS.idle, ..LIMITS }).await.0)
                .unwrap();
            while let Some(resumed) = stalls.recv().await {
                resumed.recv().unwrap();
            }
        });
    });
    let channel = forwarding_channel(address.await.unwrap());
    let watch = HealthClient::new(channel.clone()).watch(HealthCheckRequest::default()).await;
    let mut other = watch.unwrap().into_inner();
    other.message().await.unwrap();

    let (resume, resumed) = std::sync::mpsc::channel();
    stall.send(resumed).await.unwrap();
    // There is room again once the server's only thread has taken the message.
    drop(stall.reserve().await);
    for _ in 0..CALLS {
        let mut call = pin!(as_peer(&channel));
        // Each yield runs all other tasks of this thread, which send the call.
        for _ in 0..8 {
            assert!(futures::poll!(&mut call).is_pending());
            tokio::task::yield_now().await;
        }
    }
    resume.send(()).unwrap();
    as_peer(&channel).await.unwrap();
    let ended = other.message().now_or_never();
    assert!(ended.is_none(), "{ended:?}");
}

#[tokio::test]
async fn only_a_peer_may_open_a_connection_with_a_backlog_of_resets() {
    let run = async |path, calls_max| {
        let mut socket = connect(calls_max, 64 << 20).await;
        let cancelled = |id| [request(id, path, 0), frame(RST_STREAM, 0, id, &[0, 0, 0, 8])];
        let mut backlog: Vec<u8> = streams().flat_map(cancelled).flatten().collect();
        let last = 2 * CALLS + 1;
        backlog.extend(request(last, path, END_STREAM));
        socket.write_all(&backlog).await.unwrap();
        wait_for(&mut socket, HEADERS, last).await
    };
    for calls_max in [1, CALLS_MAX] {
        assert_eq!(run(PEER, calls_max).await, Ok(()));
        for path in OTHERS {
            assert_eq!(run(path, calls_max).await.unwrap_err(), "too_many_resets");
        }
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn only_a_peer_may_keep_finishing_requests_that_were_already_rejected() {
    let run = async |path| {
        let mut socket = connect(CALLS + 1, 0).await;
        for id in streams() {
            let start = [request(id, path, 0), frame(DATA, 0, id, &[0, 0, 0, 0, 1])];
            socket.write_all(&start.concat()).await.unwrap();
            wait_for(&mut socket, HEADERS, id).await?;
        }
        tokio::time::sleep(RESETS_REMEMBERED).await;
        let mut rest: Vec<u8> =
            streams().flat_map(|id| frame(DATA, END_STREAM, id, &[0])).collect();
        let last = 2 * CALLS + 1;
        rest.extend(request(last, path, END_STREAM));
        socket.write_all(&rest).await.unwrap();
        wait_for(&mut socket, HEADERS, last).await
    };
    let (peer, others) = tokio::join!(run(PEER), futures::future::join_all(OTHERS.map(run)));
    assert_eq!(peer, Ok(()));
    for other in others {
        assert_eq!(other.unwrap_err(), "too_many_internal_resets");
    }
}

#[tokio::test]
async fn answers_to_cancelled_calls_do_not_close_a_forwarding_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let channel = forwarding_channel(listener.local_addr().unwrap());
    let begin = || {
        let channel = channel.clone();
        tokio::spawn(async move { as_peer(&channel).await })
    };
    let other = begin();
    let (mut socket, _) = accept(&listener).await.unwrap();
    socket.read_exact(&mut [0; 24]).await.unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    for id in streams().skip(1) {
        let call = begin();
        wait_for(&mut socket, HEADERS, id).await.unwrap();
        call.abort();
        wait_for(&mut socket, RST_STREAM, id).await.unwrap();
        socket.write_all(&frame(HEADERS, END_HEADERS | END_STREAM, id, &[0x88])).await.unwrap();
    }
    assert!(!other.is_finished());
}
