//! Ending the sessions of clients without any SQL.
//!
//! Clients can make every statement of the node fail: any role can get a catalog locked, or fill
//! the table of locks. The titles of their processes still tell who they are.

use std::path::Path;

use rustix::process::{Signal, kill_process};

use crate::guard::{children, command_line};
use crate::postgres::files::blocking;

use super::postmaster::postmaster;

/// Ends every client's session with the server of this data directory. Returns their number.
pub(crate) async fn end_all(data: &Path) -> usize {
    let data = data.to_owned();
    let end = move || {
        let Some(server) = postmaster(&data) else { return Ok(0) };
        let all = children(server.pid)?.into_iter();
        let clients =
            all.filter(|child| is_client(&String::from_utf8_lossy(&command_line(*child))));
        Ok(clients.filter(|client| kill_process(*client, Signal::TERM).is_ok()).count())
    };
    blocking(end).await.unwrap_or_default()
}

/// A title has the form `postgres: cluster: role database address(port) activity`. The server's own
/// processes have no address, and the sessions of nodes and members are walsenders.
fn is_client(title: &str) -> bool {
    let has_port = |word: &str| {
        let port = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
        port.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    title.starts_with("postgres: ")
        && !title.contains(": walsender ")
        && title.split([' ', '\0']).any(|word| word == "[local]" || has_port(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sessions_of_clients_count() {
        for (title, expected) in [
            ("app shop 10.0.0.9(40112) idle in transaction\0\0", true),
            ("app shop [local] SELECT waiting", true),
            ("walsender replica_keeper [local] idle", false),
            ("walsender replica_streamer 10.0.0.2(5012) streaming 0/3000060", false),
            ("startup recovering 000000010000000000000003 waiting", false),
            ("TimescaleDB worker (launcher)", false),
        ] {
            assert_eq!(is_client(&format!("postgres: main n2: {title}")), expected, "{title}");
        }
    }
}
