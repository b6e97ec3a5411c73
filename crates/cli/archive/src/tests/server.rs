//! A scripted S3 server on loopback.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::S3Options;

pub struct Server {
    /// Options with its endpoint.
    pub options: S3Options,
    last_request: Arc<Mutex<String>>,
}

impl Server {
    /// Starts a server that passes the head of each request to `respond`.
    pub async fn start(mut respond: impl FnMut(&str) -> String + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Some(format!("http://{}", listener.local_addr().unwrap()));
        let last_request = Arc::<Mutex<String>>::default();
        let recorded = last_request.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut stream, mut head) = (BufReader::new(stream), String::new());
                while stream.read_line(&mut head).await.unwrap() > 2 {}
                let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
                let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
                stream.read_exact(&mut body).await.unwrap();
                recorded.lock().clone_from(&head);
                stream.write_all(respond(&head).as_bytes()).await.unwrap();
            }
        });
        Self { options: S3Options { endpoint, ..S3Options::default() }, last_request }
    }

    /// Starts a server that gives these responses in turn, and then empty ones.
    pub async fn script<const N: usize>(responses: [String; N]) -> Self {
        let mut responses = responses.into_iter();
        Self::start(move |_| responses.next().unwrap_or_else(|| response(200, ""))).await
    }

    /// Whether the head of the last request contains `part`.
    pub fn saw(&self, part: &str) -> bool {
        self.last_request.lock().contains(part)
    }
}

pub fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\netag: \"1\"\r\nconnection: close\r\n\r\n{body}")
}

pub fn error(status: u16, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code><Message>bad hunter3\n</Message></Error>"))
}

pub fn listing(entries: &str) -> String {
    response(200, &format!("<?xml version=\"1.0\"?><ListBucketResult>{entries}</ListBucketResult>"))
}
