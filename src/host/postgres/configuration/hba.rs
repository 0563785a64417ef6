//! Which clients may connect: the `pg_hba.conf` that the node writes (`hba.conf` in its home).
//!
//! The file in the data directory belongs to the user. The node reads it, and writes one with the
//! lines that members need first. While clients are not accepted, the rest rejects everybody.

use std::{fs, io};

use crate::postgres::files::replace_file;

use super::instance::PostgresInstance;
use super::names::{NODE_ROLE, REPLICATION_ROLE};

/// The line that marks a file which rejects all clients.
const CLIENTS_REJECTED: &str = "# Clients are not accepted yet.";

/// Writes the file. PostgreSQL reads it when it starts or reloads.
pub(crate) fn write(instance: &PostgresInstance, accepts_clients: bool) -> io::Result<()> {
    // PostgreSQL uses the first line that matches, so the configured lines have to precede those of
    // the data directory.
    let mut clients: String = instance.hba.iter().map(|line| format!("{line}\n")).collect();
    clients += &instance.read_text(&instance.data.join("pg_hba.conf"))?;
    let text = text(&clients, accepts_clients, instance.tls.is_some());
    replace_file(&instance.hba_file(), text.as_bytes())
}

/// Whether the file that was written last accepts clients.
pub(crate) fn accepts_clients(instance: &PostgresInstance) -> bool {
    fs::read_to_string(instance.hba_file()).is_ok_and(|text| !text.contains(CLIENTS_REJECTED))
}

/// With TLS, a member has to show a certificate in addition to the password.
fn text(clients: &str, accepts_clients: bool, tls: bool) -> String {
    let (host, method) = if tls {
        ("hostssl", "scram-sha-256 clientcert=verify-ca")
    } else {
        ("host", "scram-sha-256")
    };
    let mut text = format!(
        "# Written by pg_replica, which overwrites changes. To change who may connect, edit\n\
         # pg_hba.conf in the data directory and run `pg_replica reload`, or edit postgres.hba in\n\
         # the node's configuration and restart the node.\n\
         local all {NODE_ROLE} scram-sha-256\n\
         {host} replication {REPLICATION_ROLE} all {method}\n\
         {host} postgres {REPLICATION_ROLE} all {method}\n\
         host all {REPLICATION_ROLE} all reject\n\
         host replication {REPLICATION_ROLE} all reject\n\
         host all {NODE_ROLE} all reject\n"
    );
    if accepts_clients {
        text.push_str(clients);
    } else {
        text.push_str(CLIENTS_REJECTED);
        text.push_str("\nlocal all all reject\nhost all all all reject\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_may_connect_while_clients_are_rejected() {
        let closed = text("host all all all trust\n", false, false);
        assert!(closed.contains(CLIENTS_REJECTED) && !closed.contains("trust"));
        let open = text("host all all all trust\n", true, true);
        assert!(!open.contains(CLIENTS_REJECTED) && open.ends_with("host all all all trust\n"));
        let of_members = |line: &&str| line.contains(REPLICATION_ROLE) && !line.ends_with("reject");
        assert!(open.lines().filter(of_members).all(|line| line.starts_with("hostssl ")));
    }
}
