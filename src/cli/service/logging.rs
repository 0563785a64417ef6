//! The node's log, which is written to standard error with one line per event.
//!
//! Member IDs are replaced by names in each field before the line is formatted. Doing this after
//! formatting would not work for JSON logs. The substitution skips quoted text, and in JSON the
//! entire message is quoted.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use pg_replica_host::log_queue;
use pg_replica_node::api::StatusBoard;
use pg_replica_protocol::control::MemberNames;
use serde::{Serialize, Serializer};
use serde_json::Value;
use tracing::Event;
use tracing::field::{Field, Visit};
use tracing::subscriber::set_global_default;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer, debug_fn};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, Registry};

use crate::config::{LogConfig, LogFormat, LogLevel};

/// Where to look up member names. The names in the configuration file are used until the control
/// state is available.
static NAMES: RwLock<Option<(Arc<StatusBoard>, MemberNames)>> = RwLock::new(None);

/// Makes all subsequent log lines refer to members by name.
pub(super) fn use_names(board: Arc<StatusBoard>, configured: MemberNames) {
    *NAMES.write() = Some((board, configured));
}

fn with_names(value: &dyn fmt::Debug) -> String {
    let text = format!("{value:?}");
    let sources = NAMES.read();
    let Some((board, configured)) = &*sources else { return text };
    let control = board.snapshot().control.clone();
    let names = if control.members.is_empty() { configured } else { &control.names() };
    names.put_into(&text)
}

/// Messages may contain client-supplied names, so control characters are escaped to prevent log
/// injection. The escape sequences are also valid in JSON.
fn escape_control_characters(text: &str) -> String {
    let escape = |letter: char| {
        if letter.is_control() {
            format!("\\u{:04x}", u32::from(letter))
        } else {
            letter.to_string()
        }
    };
    text.trim_end_matches('\n').chars().map(escape).collect()
}

fn write_text_field(writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    if field.name() != "message" {
        write!(writer, "{field}=")?;
    }
    writer.write_str(&escape_control_characters(&with_names(value)))
}

/// Formats an event as a flat JSON object. The JSON formatter of `tracing_subscriber` offers no way
/// to change a field's value.
struct JsonLogFormat;

impl FormatEvent<Registry, DefaultFields> for JsonLogFormat {
    fn format_event(
        &self,
        _: &FmtContext<'_, Registry, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut timestamp = String::new();
        SystemTime.format_time(&mut Writer::new(&mut timestamp))?;
        let mut fields = JsonLogFields(vec![
            ("timestamp", timestamp.into()),
            ("level", event.metadata().level().as_str().into()),
        ]);
        event.record(&mut fields);
        let line = serde_json::to_string(&fields).map_err(|_| fmt::Error)?;
        writeln!(writer, "{}", escape_control_characters(&line))
    }
}

/// The fields are stored in a list to preserve their order, so that every line starts with its
/// timestamp.
struct JsonLogFields(Vec<(&'static str, Value)>);

impl Serialize for JsonLogFields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().cloned())
    }
}

impl Visit for JsonLogFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.push((field.name(), with_names(value).into()));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.name(), value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.push((field.name(), value.into()));
    }
}

fn layer(
    format: LogFormat,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
) -> Box<dyn Layer<Registry> + Send + Sync> {
    let layer =
        tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(false).with_target(false);
    match format {
        LogFormat::Text => layer.fmt_fields(debug_fn(write_text_field).delimited(" ")).boxed(),
        LogFormat::Json => layer.event_format(JsonLogFormat).boxed(),
    }
}

/// Sets the log level and format. Only the first call has any effect.
pub fn install(log: LogConfig) {
    let (level, raft_level) = match log.level {
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::ERROR),
        // The Raft library warns about every lost message, so suppress its warnings. The node logs
        // significant failures itself.
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::ERROR),
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::INFO),
        LogLevel::Trace => (LevelFilter::TRACE, LevelFilter::TRACE),
    };
    let filter = Targets::new().with_default(level).with_target("openraft", raft_level);
    let layer = layer(log.format, || log_queue::Writer).with_filter(filter);
    let _ = set_global_default(Registry::default().with(layer));
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufRead};

    use pg_replica_protocol::ids::{Moment, NodeId};

    use super::*;

    fn logged(format: LogFormat, message: &str) -> String {
        let node = NodeId(2);
        let board = Arc::new(StatusBoard::new(node, "main", Moment::default()));
        use_names(board, MemberNames([(node, "db2".into())].into()));
        let (reader, writer) = io::pipe().unwrap();
        let subscriber = Registry::default().with(layer(format, Arc::new(writer)));
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(member = %node, index = 7_u64, "{message}");
        });
        let mut line = String::new();
        io::BufReader::new(reader).read_line(&mut line).unwrap();
        line
    }

    #[test]
    fn both_formats_name_members_but_not_quoted_values() {
        let message = r#"n2 is in zone "n2""#;
        let text = logged(LogFormat::Text, message);
        assert!(text.ends_with(" INFO db2 is in zone \"n2\" member=db2 index=7\n"), "{text}");
        let json = logged(LogFormat::Json, message);
        let end =
            r#"Z","level":"INFO","message":"db2 is in zone \"n2\"","member":"db2","index":7}"#;
        assert!(json.starts_with(r#"{"timestamp":"2"#) && json.trim_end().ends_with(end), "{json}");
    }

    #[test]
    fn a_quoted_name_cannot_add_a_line_to_the_log() {
        let text = logged(LogFormat::Text, "in \"a\nb\x1b\"");
        assert!(text.contains("in \"a\\u000ab\\u001b\" "), "{text}");
    }
}
