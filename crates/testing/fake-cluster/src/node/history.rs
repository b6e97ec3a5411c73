//! The History service of a fake node. Watches send scripted events, two per response.

use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use quorate_proto::v1::history_server::History;
use quorate_proto::v1::{
    CutRequest, CutResponse, ScanRow, WatchEvent, WatchRequest, WatchResponse,
};
use tonic::{Request, Response};

use super::{Node, ResponseStream, RpcResult, status};
use crate::state::{Calls, State, Step, failure};

#[tonic::async_trait]
impl History for Node {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn cut(&self, call: Request<CutRequest>) -> RpcResult<CutResponse> {
        let cut = |state: &mut State| {
            state.cuts += 1;
            Ok(CutResponse { time: state.cuts, strict: call.get_ref().strict, history_mark: 0 })
        };
        self.serve(Calls::Reads, false, cut).await.map(Response::new)
    }

    async fn watch(&self, call: Request<WatchRequest>) -> RpcResult<Self::WatchStream> {
        let mut request = call.into_inner();
        let after = request.resume_token.try_get_u64().unwrap_or(request.after);
        let start = |state: &mut State| {
            state.watches.push(self.id);
            let (count, end) = state.watch_ends.pop_front().unwrap_or((usize::MAX, Step::Hang));
            let sent = stream::iter(responses(&state.events, after)).take(count).map(Ok);
            Ok(match end {
                Step::Refuse(why) => sent.chain(stream::iter([Err(status(&failure(why)))])).boxed(),
                Step::Hang => sent.chain(stream::pending()).boxed(),
                _ => sent.boxed(),
            })
        };
        self.serve(Calls::Reads, false, start).await.map(Response::new)
    }
}

fn responses(values: &[Bytes], after: u64) -> Vec<WatchResponse> {
    let event = |(log_time, value)| WatchEvent {
        row: Some(ScanRow { log_time, value, ..ScanRow::default() }),
        ..WatchEvent::default()
    };
    let events: Vec<_> = (1..).zip(values.to_vec()).skip(after as usize).map(event).collect();
    let mut progress = after;
    let response = |events: &[WatchEvent]| {
        progress += events.len() as u64;
        let resume_token = Bytes::copy_from_slice(&progress.to_be_bytes());
        WatchResponse { events: events.to_vec(), progress, resume_token }
    };
    // The confirmation, the events and a heartbeat.
    let none = [&[][..]];
    none.into_iter().chain(events.chunks(2)).chain(none).map(response).collect()
}
