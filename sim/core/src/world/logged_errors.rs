//! Collects errors that are logged during a run.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::streams::lock;

/// Errors that the Raft library logs after an injected disk fault: where each is logged, and a part
/// of its text. The node that used the disk gets the error as well.
const EXPECTED_ERRORS: &[(&str, &str)] = &[
    ("openraft", "Input/output error"),
    ("openraft", "No space left on device"),
    ("openraft", "failed to receive from RaftCore: None"),
    ("openraft", " to RaftCore"),
    ("openraft", "Previous I/O error occurred"),
    ("openraft", "channel closed"),
];

/// When each error was logged, and its text.
type LoggedErrors = Arc<Mutex<Vec<(Option<Duration>, String)>>>;

/// Collects the errors that are logged during a run, including those of libraries. An unexpected
/// error is a violation.
pub(super) struct ErrorLog {
    lines: LoggedErrors,
    _scope: tracing::subscriber::DefaultGuard,
}

impl ErrorLog {
    /// Starts to collect the errors of this thread.
    pub(super) fn install() -> Self {
        let lines = LoggedErrors::default();
        let listener = Listener { lines: lines.clone() };
        Self { lines, _scope: tracing::subscriber::set_default(listener) }
    }

    /// The errors so far. Those that were logged outside of the simulated world have no time.
    pub(super) fn take(&self) -> Vec<(Option<Duration>, String)> {
        std::mem::take(&mut lock(&self.lines))
    }
}

struct Listener {
    lines: LoggedErrors,
}

struct FieldText(String);

impl tracing::field::Visit for FieldText {
    fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn std::fmt::Debug) {
        use std::fmt::Write;
        let _ = write!(self.0, "{}={value:?} ", field.name());
    }
}

impl tracing::Subscriber for Listener {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == tracing::Level::ERROR
    }

    fn max_level_hint(&self) -> Option<tracing::level_filters::LevelFilter> {
        Some(tracing::level_filters::LevelFilter::ERROR)
    }

    fn new_span(&self, _span: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }

    fn record(&self, _span: &tracing::span::Id, _values: &tracing::span::Record<'_>) {}

    fn record_follows_from(&self, _span: &tracing::span::Id, _follows: &tracing::span::Id) {}

    fn event(&self, event: &tracing::Event<'_>) {
        let mut text = FieldText(String::new());
        event.record(&mut text);
        let target = event.metadata().target();
        let expected =
            |(from, says): &&(&str, &str)| target.starts_with(from) && text.0.contains(says);
        if !EXPECTED_ERRORS.iter().any(|known| expected(&known)) {
            // During the teardown of a run there is no simulated time.
            let now = crate::env::engine::elapsed();
            lock(&self.lines).push((now, format!("{target}: {}", text.0)));
        }
    }

    fn enter(&self, _span: &tracing::span::Id) {}

    fn exit(&self, _span: &tracing::span::Id) {}
}
