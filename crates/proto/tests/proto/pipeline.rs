//! The errors of a `Pipeline` that cannot be opened.

use std::time::{Duration, Instant};

use quorate_proto::pipeline::{PipelineError, PipelineSender};
use quorate_proto::v1::PipelineOperation;
use quorate_proto::v1::kv_client::KvClient;
use tokio::net::TcpSocket;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

#[tokio::test]
async fn operations_before_and_after_the_rejection_of_a_stream_get_its_status() {
    // A socket that is bound and does not listen refuses connections.
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = format!("http://{}", socket.local_addr().expect("its address"));
    let channel = Endpoint::from_shared(address).expect("a URI").connect_lazy();
    let pipeline = PipelineSender::open(KvClient::new(channel), MetadataMap::new());
    let send = async || {
        let deadline = Instant::now() + Duration::from_secs(60);
        match pipeline.send(PipelineOperation::default(), deadline).await {
            Err(PipelineError::NotSent(status)) => status.message().to_owned(),
            other => panic!("{other:?}"),
        }
    };
    let before = send().await;
    assert!(!pipeline.is_open());
    assert_eq!(send().await, before);
}
