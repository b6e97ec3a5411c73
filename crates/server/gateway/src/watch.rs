//! A watch as server-sent events. One response is one event, because a resume token marks only the
//! end of a response.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::{StreamExt, stream};
use quorate_proto::v1::{ScanRow, WatchEvent, WatchRequest, WatchResponse};
use serde_json::{Value, json};
use tonic::codegen::http::{HeaderMap, Response};

use crate::backend::{Backend, first};
use crate::error::HttpError;
use crate::query::{Query, opaque};
use crate::response::{Content, set, with_row};

const LAST_EVENT_ID: &str = "Last-Event-ID";

pub(crate) async fn watch(
    backend: &dyn Backend,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response<Content>, HttpError> {
    let invalid = || HttpError::invalid(LAST_EVENT_ID, "Last-Event-ID must be the id of an event");
    let token =
        headers.get(LAST_EVENT_ID).map(|it| it.to_str().ok().and_then(opaque).ok_or_else(invalid));
    let (start, end) = query.range();
    let request = WatchRequest {
        key: query.bytes("key"),
        start,
        end,
        keyspace: query.keyspace(),
        after: query.time("after")?,
        until: query.time("until")?,
        previous: query.flag("previous")?,
        ordered: query.flag("ordered")?,
        resume_token: token.transpose()?.unwrap_or_default(),
        ..Default::default()
    };
    let mut responses = backend.stream(&request).await?;
    // A failure before the first response becomes the HTTP status.
    let start = event(&first(&mut responses).await?);
    let rest = stream::unfold(Some(responses), |responses| async {
        let mut responses = responses?;
        Some(match responses.next().await {
            Some(Ok(response)) => (event(&response), Some(responses)),
            Some(Err(status)) => {
                (format!("event: failure\ndata: {}\n\n", HttpError::from(status).body()), None)
            }
            None => ("event: end\ndata: {}\n\n".to_owned(), None),
        })
    });
    let mut response = Response::new(Content::Events(
        stream::iter([start]).chain(rest).map(|it| Ok(it.into())).boxed(),
    ));
    set(response.headers_mut(), "content-type", "text/event-stream");
    // nginx would hold the events back.
    set(response.headers_mut(), "x-accel-buffering", "no");
    Ok(response)
}

fn event(response: &WatchResponse) -> String {
    let name = if response.events.is_empty() { "event: progress\n" } else { "" };
    let changes = Value::from_iter(response.events.iter().filter_map(change));
    let data = Value::from_iter([
        ("changes", changes),
        ("progress", response.progress.to_string().into()),
    ]);
    format!("{name}id: {}\ndata: {data}\n\n", URL_SAFE_NO_PAD.encode(&response.resume_token))
}

fn change(event: &WatchEvent) -> Option<Value> {
    let (row, kind) = (event.row.as_ref()?, if event.deleted { "delete" } else { "put" });
    let cause = event.cause().as_str_name().trim_start_matches("CHANGE_CAUSE_").to_lowercase();
    let mut change = with_row(json!({ "type": kind, "cause": cause }), row, !event.deleted);
    if let Some(it) = &event.previous {
        let previous = ScanRow {
            key: row.key.clone(),
            value: it.value.clone(),
            revision: it.revision,
            create_revision: it.create_revision,
            log_time: it.log_time,
            ..Default::default()
        };
        change["previous"] = with_row(json!({}), &previous, !it.value_omitted);
    }
    Some(change)
}
