//! What the title of a server's process tells about it.
//!
//! A session's title has the form `postgres: cluster: role database address(port) activity`. The
//! server's own processes have a name instead: `postgres: main n1: checkpointer`. Titles can be
//! read when no SQL works any more.

use rustix::process::Pid;

use crate::guard::command_line;
use crate::postgres::configuration::names::NODE_ROLE;

/// The title of a process. It is empty if the process has ended.
#[derive(PartialEq, Eq)]
pub(super) struct Title(String);

impl Title {
    pub(super) fn of(process: Pid) -> Self {
        Self(String::from_utf8_lossy(&command_line(process)).into_owned())
    }

    /// The sessions of nodes and members are walsenders.
    pub(super) fn is_walsender(&self) -> bool {
        self.0.contains(": walsender ")
    }

    /// Whether this is the session of a client. The server's own processes have no address.
    pub(super) fn is_client(&self) -> bool {
        let has_port = |word: &str| {
            let port = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
            port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        self.0.starts_with("postgres: ")
            && !self.is_walsender()
            && self.words().any(|word| word == "[local]" || has_port(word))
    }

    /// Whether this is a session of this host's node that waits for no lock. Unfinished logins do
    /// not count: with a fitting user name, anybody can give them such a title.
    pub(super) fn is_of_node(&self) -> bool {
        let words: Vec<_> = self.words().collect();
        let is_local =
            |it: &[&str]| it[..2] == ["walsender", NODE_ROLE] && it[2..].contains(&"[local]");
        words.windows(4).any(is_local) && !words.contains(&"waiting") && !self.is_logging_in()
    }

    /// Whether the process waits for a password, or for a lock that its login needs.
    pub(super) fn is_logging_in(&self) -> bool {
        let title = self.0.split('\0').next().unwrap_or_default().trim_end();
        let states = [" authentication", " authentication waiting", " startup waiting"];
        states.iter().any(|state| title.ends_with(state))
    }

    pub(super) fn is_checkpointer(&self) -> bool {
        self.name() == "checkpointer" || self.name().starts_with("checkpointer performing ")
    }

    /// Whether this is the process that replays WAL.
    pub(super) fn is_startup(&self) -> bool {
        let begins = ["startup recovering ", "startup waiting "];
        self.name() == "startup" || begins.iter().any(|it| self.name().starts_with(it))
    }

    /// What follows the name of the cluster. For a client, that begins with its role, and may
    /// contain anything after it.
    fn name(&self) -> &str {
        self.0.trim_end_matches(['\0', ' ']).splitn(3, ": ").nth(2).unwrap_or_default()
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
    fn only_the_checkpointer_and_the_startup_process_count() {
        assert!(title("checkpointer \0\0").is_checkpointer());
        assert!(title("startup recovering 000000010000000000000003\0").is_startup());
        for other in ["app shop [local] startup", "walwriter", "startup shop 10.0.0.1(5) idle"] {
            assert!(!title(other).is_checkpointer() && !title(other).is_startup(), "{other}");
        }
    }
}
