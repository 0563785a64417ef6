//! Which clients may connect: the `pg_hba.conf` that the node writes (`hba.conf` in its home).
//!
//! The file in the data directory belongs to the user. The node reads it, and writes one with the
//! lines that members need first. While clients are not accepted, the rest rejects everybody.
//! `pg_ident.conf` (`ident.conf` in the home) is made in the same way.

use std::path::Path;
use std::{fs, io};

use rustix::process::geteuid;

use crate::postgres::files::replace_file;

use super::instance::{Account, PostgresInstance};
use super::names::{DATABASES, NODE_ROLE, REPLICATION_ROLE, SPARE_ROLE};

/// The line that marks a file which rejects all clients.
const CLIENTS_REJECTED: &str = "# Clients are not accepted yet.";

/// The map in `ident.conf` with the accounts that may log in as the node.
const MAP: &str = "pg_replica_node";

/// Writes both files. PostgreSQL reads them when it starts or reloads.
pub(crate) fn write(instance: &PostgresInstance, accepts_clients: bool) -> io::Result<()> {
    // PostgreSQL uses the first line that matches, so the configured lines have to precede those of
    // the data directory.
    let mut clients: String = instance.hba.iter().map(|line| format!("{line}\n")).collect();
    clients += &instance.read_text(&instance.data.join("pg_hba.conf"))?;
    // `peer` needs a name for the node's account, which a container may lack.
    let has_name = Account::name_of(geteuid().as_raw()).is_some();
    let text = text(&clients, accepts_clients, instance.tls.is_some(), has_name);
    write_if_changed(instance, &instance.ident_file(), &ident_text(instance)?)?;
    write_if_changed(instance, &instance.hba_file(), &text)
}

/// A failover changes the settings several times, and would wait for the disk each time.
fn write_if_changed(instance: &PostgresInstance, file: &Path, text: &str) -> io::Result<()> {
    let is_same = instance.read_text(file).is_ok_and(|present| present == text);
    if is_same { Ok(()) } else { replace_file(file, text.as_bytes()) }
}

/// The accounts of the node and of the server can change the data directory anyway.
fn ident_text(instance: &PostgresInstance) -> io::Result<String> {
    let users = [geteuid().as_raw()].into_iter().chain(instance.account.map(|it| it.user));
    let own =
        users.filter_map(Account::name_of).map(|name| format!("{MAP} \"{name}\" {NODE_ROLE}\n"));
    let of_user = match instance.read_text(&instance.data.join("pg_ident.conf")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    Ok(own.chain([of_user]).collect())
}

/// Whether the file that was written last accepts clients.
pub(crate) fn accepts_clients(instance: &PostgresInstance) -> bool {
    fs::read_to_string(instance.hba_file()).is_ok_and(|text| !text.contains(CLIENTS_REJECTED))
}

/// With TLS, a member has to show a certificate in addition to the password.
///
/// The node's two roles log in by different methods. A restored dump can overwrite a password, and
/// one invalid line in `pg_ident.conf` makes `peer` fail.
fn text(clients: &str, accepts_clients: bool, tls: bool, peer: bool) -> String {
    let local = if peer { format!("peer map={MAP}") } else { "scram-sha-256".into() };
    let databases = DATABASES[..2].join(",");
    let (host, method) = if tls {
        ("hostssl", "scram-sha-256 clientcert=verify-ca")
    } else {
        ("host", "scram-sha-256")
    };
    let mut text = format!(
        "# Written by pg_replica, which overwrites changes. To change who may connect, edit\n\
         # pg_hba.conf in the data directory and run `pg_replica reload`, or edit postgres.hba in\n\
         # the node's configuration and restart the node.\n\
         local all {NODE_ROLE} {local}\n\
         local all {SPARE_ROLE} scram-sha-256\n\
         {host} replication {REPLICATION_ROLE} all {method}\n\
         {host} {databases} {REPLICATION_ROLE} all {method}\n\
         host all {REPLICATION_ROLE} all reject\n\
         host replication {REPLICATION_ROLE} all reject\n\
         host all {NODE_ROLE},{SPARE_ROLE} all reject\n\
         host replication {NODE_ROLE},{SPARE_ROLE} all reject\n"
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
        let closed = text("host all all all trust\n", false, false, true);
        assert!(closed.contains(CLIENTS_REJECTED) && !closed.contains("trust"));
        let open = text("host all all all trust\n", true, true, true);
        assert!(!open.contains(CLIENTS_REJECTED) && open.ends_with("host all all all trust\n"));
        let of_members = |line: &&str| line.contains(REPLICATION_ROLE) && !line.ends_with("reject");
        assert!(open.lines().filter(of_members).all(|line| line.starts_with("hostssl ")));
    }
}
