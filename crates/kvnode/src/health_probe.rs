//! `kvnode health`: probes a node through the standard gRPC health service.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use quorate_config::HostPort;
use quorate_proto::escape;
use quorate_proto::health::{
    CAUGHT_UP_AND_SERVING_SERVICE, CAUGHT_UP_SERVICE, LIVE_SERVICE, READY_SERVICE, REASON_HEADER,
    SERVING_SERVICE,
};

/// The kind of health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeKind {
    /// The node accepts requests.
    Ready,
    /// The node's threads are making progress.
    Live,
    /// The node has been current in all its groups since its start.
    CaughtUp,
    /// The node can serve what other nodes can.
    Serving,
    /// The node may get traffic, and a rollout may stop the next node.
    CaughtUpAndServing,
}

impl ProbeKind {
    const fn service(self) -> &'static str {
        match self {
            Self::Ready => READY_SERVICE,
            Self::Live => LIVE_SERVICE,
            Self::CaughtUp => CAUGHT_UP_SERVICE,
            Self::Serving => SERVING_SERVICE,
            Self::CaughtUpAndServing => CAUGHT_UP_AND_SERVING_SERVICE,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Live => "live",
            Self::CaughtUp => "caught up",
            Self::Serving => "serving",
            Self::CaughtUpAndServing => "caught up and serving",
        }
    }

    /// Returns the release that added the check, unless all have it.
    const fn since(self) -> Option<&'static str> {
        match self {
            Self::Ready | Self::Live => None,
            Self::CaughtUp => Some("0.2.0"),
            Self::Serving | Self::CaughtUpAndServing => Some("0.3.0"),
        }
    }
}

/// Returns the address at which local clients can reach a node bound to `listen`.
#[must_use]
pub fn local_address(listen: SocketAddr) -> HostPort {
    let ip = match listen.ip() {
        ip if !ip.is_unspecified() => ip,
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    SocketAddr::new(ip, listen.port()).into()
}

/// Probes the node at `endpoint`. Both variants of the result hold the message to print.
///
/// # Errors
/// The node does not report `SERVING`, is unreachable, or does not respond in time.
pub fn probe(endpoint: &HostPort, kind: ProbeKind, timeout: Duration) -> Result<String, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the runtime: {error}"))?;
    let name = kind.name();
    let result =
        runtime.block_on(async { tokio::time::timeout(timeout, check(endpoint, kind)).await });
    match result {
        Ok(Ok((ServingStatus::Serving, _))) => Ok(format!("{name}: {endpoint}")),
        Ok(Ok((_, None))) => Err(format!("not {name}: {endpoint} reports that it is not serving")),
        Ok(Ok((_, Some(reason)))) if !matches!(kind, ProbeKind::Ready | ProbeKind::Live) => {
            Err(format!("not {name}: {endpoint}: {reason}"))
        }
        // Scripts may look for the beginning of this line.
        Ok(Ok((_, Some(reason)))) => {
            Err(format!("not {name}: {endpoint} reports that it is not serving: {reason}"))
        }
        Ok(Err(reason)) => Err(format!("not {name}: {endpoint}: {reason}")),
        Err(_) => Err(format!("not {name}: {endpoint} did not respond within {timeout:?}")),
    }
}

/// Returns the status, and the reason if the node gives one.
async fn check(
    endpoint: &HostPort,
    kind: ProbeKind,
) -> Result<(ServingStatus, Option<String>), String> {
    let endpoint =
        Endpoint::from_shared(format!("http://{endpoint}")).map_err(|error| error.to_string())?;
    let channel = quorate_tls::Dialer::default()
        .connect(&endpoint)
        .await
        .map_err(|error| format!("cannot connect: {}", root_cause(&error)))?;
    let request = HealthCheckRequest { service: kind.service().to_owned() };
    match HealthClient::new(channel).check(request).await {
        Ok(response) => {
            let reason =
                response.metadata().get_bin(REASON_HEADER).and_then(|it| it.to_bytes().ok());
            let reason = reason.map(|it| escape::controls(String::from_utf8_lossy(&it)));
            Ok((response.get_ref().status(), reason))
        }
        Err(status) if status.code() == tonic::Code::NotFound => Err(match kind.since() {
            Some(release) => {
                format!("nodes before {release} lack this check; use --ready and `kvctl status`")
            }
            None => status.message().to_owned(),
        }),
        // The transport failed after connecting, or the server has no health service.
        Err(status)
            if std::error::Error::source(&status).is_some()
                || status.code() == tonic::Code::Unimplemented =>
        {
            let why = match std::error::Error::source(&status) {
                Some(source) => root_cause(source),
                None => status.message().to_owned(),
            };
            Err(format!("this is not a node's client port (--listen): {why}"))
        }
        Err(status) => Err(status.message().to_owned()),
    }
}

/// Returns the innermost error, which is the informative one (such as "Connection refused").
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn an_unspecified_address_is_reached_over_loopback() {
        let reach = |text: &str| local_address(text.parse().unwrap()).to_string();
        assert_eq!(reach("0.0.0.0:7401"), "127.0.0.1:7401");
        assert_eq!(reach("[::]:7401"), "[::1]:7401");
        assert_eq!(reach("10.1.2.3:7401"), "10.1.2.3:7401");
    }

    #[test]
    fn each_probe_checks_its_own_service() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let endpoint = HostPort::from(listener.local_addr().unwrap());
        let (reporter, service) = tonic_health::server::health_reporter();
        runtime.block_on(async {
            reporter
                .set_service_status(READY_SERVICE, tonic_health::ServingStatus::NotServing)
                .await;
            reporter.set_service_status(LIVE_SERVICE, tonic_health::ServingStatus::Serving).await;
        });
        runtime.spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(TcpListenerStream::new(listener)),
        );
        let ready = probe(&endpoint, ProbeKind::Ready, TIMEOUT);
        assert_eq!(ready, Err(format!("not ready: {endpoint} reports that it is not serving")));
        assert_eq!(probe(&endpoint, ProbeKind::Live, TIMEOUT), Ok(format!("live: {endpoint}")));
    }

    #[test]
    fn probing_the_metrics_port_is_explained() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let endpoint = HostPort::from(listener.local_addr().unwrap());
        let metrics = std::sync::Arc::new(quorate_node::Metrics::new());
        let health = quorate_service::health::Health::new(
            quorate_router::node_context::NodeContextCell::default(),
        );
        runtime.spawn(quorate_node::serve_metrics(
            listener,
            quorate_tls::Acceptor::default(),
            metrics,
            std::sync::Arc::new(health),
            std::future::pending(),
        ));
        let result = probe(&endpoint, ProbeKind::Ready, TIMEOUT).unwrap_err();
        let message = format!("not ready: {endpoint}: this is not a node's client port (--listen)");
        assert!(result.starts_with(&message), "{result}");
    }

    #[test]
    fn an_unreachable_node_is_reported() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = HostPort::from(listener.local_addr().unwrap());
        // The listener never responds, so the probe times out.
        let silent = probe(&endpoint, ProbeKind::Ready, Duration::from_millis(50));
        assert_eq!(silent, Err(format!("not ready: {endpoint} did not respond within 50ms")));
        // A closed listener would live on in any child process that another test is starting.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let endpoint = HostPort::from(socket.local_addr().unwrap());
        let gone = probe(&endpoint, ProbeKind::Ready, TIMEOUT).unwrap_err();
        assert!(gone.contains("cannot connect: Connection refused"), "{gone}");
    }
}
