//! Identifies the server's auxiliary processes by their titles, such as
//! `postgres: main n1: checkpointer`. Unlike the observer, the titles are still available during a
//! shutdown and after a crash.

use rustix::process::Pid;

use crate::guard::command_line;

/// A process title, which is empty if the process has exited.
pub(super) struct Title(String);

impl Title {
    pub(super) fn of(process: Pid) -> Self {
        Self(String::from_utf8_lossy(&command_line(process)).into_owned())
    }

    /// Whether this is the logging collector, which PostgreSQL 19 calls `syslogger`.
    pub(super) fn is_logger(&self) -> bool {
        matches!(self.name(), "logger" | "syslogger")
    }

    pub(super) fn is_checkpointer(&self) -> bool {
        self.is_own_process("checkpointer")
    }

    /// Whether this is the process that replays WAL.
    pub(super) fn is_startup(&self) -> bool {
        self.is_own_process("startup")
    }

    /// A client's title begins with its role, which may have any name, but it also contains an
    /// address: `[local]` or `host(port)`.
    fn is_own_process(&self, name: &str) -> bool {
        self.name().split(' ').next() == Some(name) && !self.name().contains(['[', '('])
    }

    /// The part of the title after the cluster name.
    fn name(&self) -> &str {
        let title = self.0.split('\0').next().unwrap_or_default();
        title.trim_end().splitn(3, ": ").nth(2).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn title(text: &str) -> Title {
        Title(format!("postgres: main n1: {text}"))
    }

    #[test]
    fn a_role_named_logger_is_not_the_logging_collector() {
        for name in ["logger", "syslogger"] {
            assert!(title(&format!("{name} \0\0")).is_logger());
            assert!(!title(&format!("{name} shop [local] idle")).is_logger());
        }
    }

    #[test]
    fn only_the_checkpointer_and_the_startup_process_count() {
        assert!(title("checkpointer \0\0").is_checkpointer());
        assert!(title("startup recovering 000000010000000000000003\0").is_startup());
        for other in ["app shop [local] startup", "walwriter", "startup shop 10.0.0.1(5) idle"] {
            assert!(!title(other).is_checkpointer() && !title(other).is_startup(), "{other}");
        }
    }
}
