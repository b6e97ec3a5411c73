//! Sets up logging to stderr: text on a terminal, and one JSON object per line otherwise.
//!
//! Buffering and rate limiting are in [`quorate_node::log`].

mod aliases;

use std::io::IsTerminal;

use quorate_config::{Key, LogFilter, LogFormat};
use quorate_node::log::{self, Writer};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

/// Whether text written to this stream may have colours.
pub fn has_colour(stream: &impl IsTerminal) -> bool {
    stream.is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Changes the filter of the global log subscriber.
pub struct FilterHandle(reload::Handle<EnvFilter, Registry>);

impl FilterHandle {
    /// Replaces the filter.
    ///
    /// # Errors
    /// The filter is invalid, and the old one stays.
    pub fn set(&self, filter: &LogFilter) -> Result<(), String> {
        self.0.reload(parse(filter)?).map_err(|error| error.to_string())
    }
}

/// Installs the global log subscriber.
///
/// # Errors
/// The filter is invalid, or a subscriber is already installed.
pub fn init(filter: &LogFilter, format: LogFormat) -> Result<FilterHandle, String> {
    let (filter, handle) = reload::Layer::<EnvFilter, Registry>::new(parse(filter)?);
    let stderr = std::io::stderr();
    let text = match format {
        LogFormat::Auto => stderr.is_terminal(),
        LogFormat::Text => true,
        LogFormat::Json => false,
    };
    let filtered = tracing_subscriber::registry().with(filter);
    let output = tracing_subscriber::fmt::layer().with_writer(Writers);
    let started = if text {
        let output = output.with_ansi(has_colour(&stderr)).with_target(false);
        filtered.with(output).with(RateLimit).try_init()
    } else {
        let output = output.json().flatten_event(true);
        let output = output.with_current_span(true).with_span_list(false);
        filtered.with(output).with(RateLimit).try_init()
    };
    started.map_err(|error| format!("cannot initialize logging: {error}"))?;
    Ok(FilterHandle(handle))
}

fn parse(filter: &LogFilter) -> Result<EnvFilter, String> {
    EnvFilter::try_new(aliases::expand(filter.as_str())).map_err(|error| {
        let key = Key::LogLevel;
        format!("{key} is {:?}, but {error} (--{key} or {})", filter.as_str(), key.env())
    })
}

struct Writers;

impl<'a> MakeWriter<'a> for Writers {
    type Writer = Writer;

    fn make_writer(&'a self) -> Writer {
        Writer::of(Level::INFO)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Writer {
        Writer::of(*metadata.level())
    }
}

/// Suppresses repeated log lines.
struct RateLimit;

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        log::admits(event)
    }
}
