//! Classifies server processes by their titles, which can be read even when SQL is not working.
//!
//! A session's title has the form `postgres: cluster: role database address(port) activity`.
//! Auxiliary processes have a name instead, as in `postgres: main n1: checkpointer`.
//!
//! A client controls the database name in its title, and can claim any role name before it
//! authenticates. Only the start and end of a title can therefore be trusted. The extension rejects
//! roles named `walsender`.

use rustix::process::Pid;

use crate::guard::command_line;
use crate::postgres::configuration::names::{NODE_ROLE, REPLICATION_ROLE, SPARE_ROLE};

/// A process title, which is empty if the process has exited.
#[derive(PartialEq, Eq)]
pub(super) struct Title(String);

impl Title {
    pub(super) fn of(process: Pid) -> Self {
        Self(String::from_utf8_lossy(&command_line(process)).into_owned())
    }

    /// All sessions opened by this node or by other members are walsenders.
    pub(super) fn is_walsender(&self) -> bool {
        self.name().starts_with("walsender ")
    }

    fn is_walsender_of(&self, role: &str) -> bool {
        self.name().starts_with(&format!("walsender {role} "))
    }

    /// Whether this is a client session. That includes clients' walsenders, which can also run SQL.
    pub(super) fn is_client(&self) -> bool {
        let own = [NODE_ROLE, SPARE_ROLE, REPLICATION_ROLE];
        self.has_address() && !own.iter().any(|role| self.is_walsender_of(role))
    }

    /// Whether this is an ordinary client backend. pgBackRest's sessions use the node's role, and
    /// are excluded.
    pub(super) fn is_client_backend(&self) -> bool {
        let role = self.name().split(' ').next();
        self.has_address() && !self.is_walsender() && role != Some(NODE_ROLE)
    }

    /// Background processes have no client address.
    fn has_address(&self) -> bool {
        let has_port = |word: &str| {
            let port = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
            port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        self.0.starts_with("postgres: ")
            && self.words().any(|word| word == "[local]" || has_port(word))
    }

    /// Whether this is one of the local node's sessions. Sessions that are waiting for a lock are
    /// not counted. Unfinished logins are excluded, because anyone can claim the node's user name
    /// before authenticating.
    pub(super) fn is_of_node(&self) -> bool {
        self.is_walsender_of(NODE_ROLE)
            && !self.name().ends_with(" waiting")
            && !self.is_logging_in()
    }

    /// Whether the process is waiting for a password, or for a lock needed to log in.
    pub(super) fn is_logging_in(&self) -> bool {
        let states = [" authentication", " authentication waiting", " startup waiting"];
        states.iter().any(|state| self.name().ends_with(state))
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

    fn is_own_process(&self, name: &str) -> bool {
        self.name().split(' ').next() == Some(name) && !self.has_address()
    }

    /// The part of the title after the cluster name. For a client, this is the role followed by
    /// arbitrary text.
    fn name(&self) -> &str {
        self.0
            .split('\0')
            .next()
            .unwrap_or_default()
            .trim_end()
            .splitn(3, ": ")
            .nth(2)
            .unwrap_or_default()
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        self.0.split([' ', '\0'])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn title(text: &str) -> Title {
        Title(format!("postgres: main n1: {text}"))
    }

    #[test]
    fn only_sessions_of_clients_count() {
        for (text, expected) in [
            ("app shop 10.0.0.9(40112) idle in transaction\0\0", true),
            ("app shop [local] SELECT waiting", true),
            ("walsender replica_keeper [local] idle", false),
            ("walsender replica_streamer 10.0.0.2(5012) streaming 0/3000060", false),
            ("startup recovering 000000010000000000000003 waiting", false),
            ("TimescaleDB worker (launcher)", false),
        ] {
            assert_eq!(title(text).is_client(), expected, "{text}");
        }
    }

    #[test]
    fn no_name_of_a_database_disguises_a_client() {
        for text in [
            "app shop: walsender x 10.0.0.9(1) idle",
            "app walsender replica_keeper x [local] 10.0.0.9(1) idle",
            "startup recovering x 10.0.0.9(1) idle",
            "walsender capture replica_keeper [local] idle",
        ] {
            let title = title(text);
            assert!(title.is_client() && !title.is_of_node() && !title.is_startup(), "{text}");
        }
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
