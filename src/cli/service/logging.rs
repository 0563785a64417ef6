//! The log of a node, on its standard error: one line per event.

use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::RwLock;
use pg_replica_node::api::StatusBoard;
use pg_replica_protocol::control::MemberNames;
use tracing::subscriber::set_global_default;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, Registry, fmt};

use crate::config::{LogConfig, LogFormat, LogLevel};

/// Where the log finds the names of the members: in the control state, or until the node has that,
/// in the configuration file.
static NAMES: RwLock<Option<(Arc<StatusBoard>, MemberNames)>> = RwLock::new(None);

/// From now on, the log calls the members by their names.
pub(super) fn use_names(board: Arc<StatusBoard>, of_file: MemberNames) {
    *NAMES.write() = Some((board, of_file));
}

/// The standard error. It gets one whole line at a time.
struct WithNames;

impl Write for WithNames {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut text = one_line(&String::from_utf8_lossy(line));
        if let Some((board, of_file)) = &*NAMES.read() {
            let control = board.snapshot().control.clone();
            let names = if control.members.is_empty() { of_file } else { &control.names() };
            text = names.put_into(&text);
        }
        io::stderr().write_all(text.as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A message may quote a name that a client has chosen. The escapes are valid in JSON, too.
fn one_line(text: &str) -> String {
    let escaped = text.trim_end_matches('\n').chars().map(|it| match it {
        _ if it.is_control() => format!("\\u{:04x}", u32::from(it)),
        _ => it.to_string(),
    });
    escaped.chain(["\n".into()]).collect()
}

/// Sets level and format of the log. Only the first call has an effect.
pub fn install(log: LogConfig) {
    let (level, raft_level) = match log.level {
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::ERROR),
        // The Raft library warns about every lost message; the node logs what matters itself.
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::ERROR),
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Trace => (LevelFilter::TRACE, LevelFilter::TRACE),
    };
    let filter = Targets::new().with_default(level).with_target("openraft", raft_level);
    let lines = fmt::layer().with_writer(|| WithNames).with_ansi(false).with_target(false);
    let lines = match log.format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_current_span(false).boxed(),
    };
    let _ = set_global_default(Registry::default().with(lines.with_filter(filter)));
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_name_adds_a_line_to_the_log() {
        assert_eq!(super::one_line("in \"a\nb\x1b\"\n"), "in \"a\\u000ab\\u001b\"\n");
    }
}
