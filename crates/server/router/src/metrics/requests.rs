//! Requests by method, code and level.

use std::sync::OnceLock;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quorate_metrics::Histogram;
use quorate_proto::code::{CODES, code_name};
use quorate_proto::method::Method;
use quorate_proto::v1::ReadLevel;
use tonic::Code;

/// The index and label of a read level. Requests without one have index 0.
fn level_label(level: Option<ReadLevel>) -> (usize, &'static str) {
    match level {
        None => (0, "none"),
        Some(level) => {
            let row = level.row();
            (row.level as usize, row.name)
        }
    }
}

/// All levels, including those that a request is rejected for, and one label for none.
const LEVEL_LABELS: usize = ReadLevel::Eventual as usize + 1;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    code: &'static str,
    level: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MethodLabel {
    method: &'static str,
}

/// Client requests by method, code and read level. A series is created on first use; after that,
/// counting is an array lookup and an atomic addition.
pub struct Requests {
    family: Family<RequestLabels, Counter>,
    counters: Box<[OnceLock<Counter>]>,
    seconds: Box<[Histogram]>,
}

impl Requests {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let family = Family::<RequestLabels, Counter>::default();
        registry.register(
            "requests",
            "Requests of clients, by method, code and read level",
            family.clone(),
        );
        let seconds = Family::<MethodLabel, Histogram, fn() -> Histogram>::new_with_constructor(
            Histogram::latency,
        );
        registry.register(
            "request_seconds",
            "Time from the arrival of a request to its last answer, by method",
            seconds.clone(),
        );
        let series = Method::ALL.len() * CODES * LEVEL_LABELS;
        Self {
            family,
            counters: (0..series).map(|_| OnceLock::new()).collect(),
            seconds: Method::ALL
                .iter()
                .map(|method| seconds.get_or_create_owned(&MethodLabel { method: method.name() }))
                .collect(),
        }
    }

    /// Counts a finished request of a method that this version does not know.
    pub fn observe_unknown(&self, code: i32) {
        let code = code_name(Code::from(code));
        let labels = RequestLabels { method: "unknown", code, level: level_label(None).1 };
        self.family.get_or_create_owned(&labels).inc();
    }

    /// Counts a finished request. An invalid gRPC `code` counts as UNKNOWN.
    pub fn observe(&self, method: Method, code: i32, level: Option<ReadLevel>, elapsed: Duration) {
        self.observe_untimed(method, code, level);
        self.seconds[method as usize].observe_duration(elapsed);
    }

    /// Counts a finished request whose duration depends on other clients.
    pub fn observe_untimed(&self, method: Method, code: i32, level: Option<ReadLevel>) {
        let code = Code::from(code);
        let (level, name) = level_label(level);
        let index = (method as usize * CODES + code as usize) * LEVEL_LABELS + level;
        let counter = self.counters[index].get_or_init(|| {
            self.family.get_or_create_owned(&RequestLabels {
                method: method.name(),
                code: code_name(code),
                level: name,
            })
        });
        counter.inc();
    }

    /// The number of finished requests with this method and code and no read level.
    #[cfg(debug_assertions)]
    pub fn count(&self, method: Method, code: Code) -> u64 {
        let index = (method as usize * CODES + code as usize) * LEVEL_LABELS;
        self.counters[index].get().map_or(0, |counter| counter.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_follow_the_declared_order() {
        for (index, method) in Method::ALL.iter().enumerate() {
            assert_eq!(*method as usize, index, "{method:?}");
            assert_eq!(quorate_auth::AccessRule::of(*method).method(), method.name());
        }
        let levels = (1..).map_while(|number| ReadLevel::try_from(number).ok());
        let levels = levels.map(|level| level_label(Some(level)).0);
        let mut indexes: Vec<usize> = levels.chain([level_label(None).0]).collect();
        indexes.sort_unstable();
        assert_eq!(indexes, (0..LEVEL_LABELS).collect::<Vec<_>>());
    }
}
