//! Which clients may connect: the `pg_hba.conf` that the node writes (`hba.conf` in its home).
//!
//! The file in the data directory belongs to the user. The node reads it, and writes one with the
//! lines that members need first. While clients are not accepted, the rest rejects everybody.
//! `pg_ident.conf` (`ident.conf` in the home) is made in the same way.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use parking_lot::Mutex;
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::ids::NodeId;
use ring::digest::{SHA256, digest};

use crate::postgres::files::{remove_file, replace_file};

use super::distrust::Distrust;
use super::instance::PostgresInstance;
use super::names::{DATABASES, NODE_ROLE, REPLICATION_ROLE, SPARE_ROLE};

/// The line that marks a file which rejects all clients.
const CLIENTS_REJECTED: &str = "# Clients are not accepted yet.";

/// The map in `ident.conf` with the certificates that may log in as a member.
const MEMBERS_MAP: &str = "pg_replica_members";
/// The file in the node's home with the lines of that map.
const MEMBERS_FILE: &str = "members.ident";
/// The file in the node's home with a text of `pg_ident.conf` that PostgreSQL has refused.
const REFUSED_FILE: &str = "refused.ident";

/// A login may write the files while an operation does.
static WRITING: Mutex<()> = Mutex::new(());

/// Writes both files. PostgreSQL reads them when it starts or reloads.
pub(crate) fn write(instance: &PostgresInstance, accepts_clients: bool) -> io::Result<()> {
    let _writing = WRITING.lock();
    write_both(instance, accepts_clients)
}

fn write_both(instance: &PostgresInstance, accepts_clients: bool) -> io::Result<()> {
    // PostgreSQL uses the first line that matches, so the configured lines have to precede those of
    // the data directory.
    let mut clients: String = instance.hba.iter().map(|line| format!("{line}\n")).collect();
    clients += &instance.read_text(&instance.data.join("pg_hba.conf"))?;
    let mut maps = instance.read_text(&instance.home.join(MEMBERS_FILE))?;
    let of_user = instance.read_text(&instance.data.join("pg_ident.conf"))?;
    if of_user != instance.read_text(&instance.home.join(REFUSED_FILE))? {
        maps += &of_user;
    }
    // If PostgreSQL refuses the file, it keeps the old maps, with the members of that time. The
    // name of the node's own map changes with the text, so that its next login finds that out.
    let hash = digest(&SHA256, maps.as_bytes());
    let hash: String = hash.as_ref()[..4].iter().map(|byte| format!("{byte:02x}")).collect();
    let map = format!("pg_replica_node_{hash}");
    let own = [NODE_ROLE, SPARE_ROLE].map(|role| format!("{map} \"{}\" {role}\n", instance.user));
    write_if_changed(instance, &instance.ident_file(), &(own.concat() + &maps))?;
    write_if_changed(instance, &instance.hba_file(), &text(&clients, accepts_clients, &map))?;
    Ok(())
}

/// Notes whose certificates may log in. Returns whether that is a change.
pub(crate) fn set_members(
    instance: &PostgresInstance,
    members: &BTreeSet<NodeId>,
) -> io::Result<bool> {
    let names = members.iter().map(|node| member_name(*node, &instance.cluster));
    let lines: String =
        names.map(|name| format!("{MEMBERS_MAP} \"{name}\" {REPLICATION_ROLE}\n")).collect();
    let file = instance.home.join(MEMBERS_FILE);
    Distrust::Member.note(instance, &instance.read_text(&file).unwrap_or_default(), &lines)?;
    write_if_changed(instance, &file, &lines)
}

/// Writes both files without the user's maps, until their text changes. One invalid line makes
/// PostgreSQL ignore all maps, and then neither the node nor another member can log in.
pub(crate) fn leave_out_maps_of_user(instance: &PostgresInstance) -> io::Result<()> {
    let _writing = WRITING.lock();
    let of_user = instance.read_text(&instance.data.join("pg_ident.conf"))?;
    if write_if_changed(instance, &instance.home.join(REFUSED_FILE), &of_user)? {
        tracing::warn!(
            "ignoring pg_ident.conf, because PostgreSQL refuses it; the server log names the \
             invalid line. Correct it, and run `pg_replica reload {}`",
            instance.node
        );
    }
    write_both(instance, accepts_clients(instance))
}

/// The next files have the user's maps again. The cause of the refusal may have been another one.
pub(crate) fn try_maps_of_user_again(instance: &PostgresInstance) -> io::Result<()> {
    remove_file(&instance.home.join(REFUSED_FILE))
}

/// A failover changes the settings several times, and would wait for the disk each time.
fn write_if_changed(instance: &PostgresInstance, file: &Path, text: &str) -> io::Result<bool> {
    let is_same = instance.read_text(file).is_ok_and(|present| present == text);
    if is_same { Ok(false) } else { replace_file(file, text.as_bytes()).map(|()| true) }
}

/// Whether the file that was written last accepts clients.
pub(crate) fn accepts_clients(instance: &PostgresInstance) -> bool {
    fs::read_to_string(instance.hba_file()).is_ok_and(|text| !text.contains(CLIENTS_REJECTED))
}

/// No login needs a password: the node is known by its Linux user, and a member by its certificate.
fn text(clients: &str, accepts_clients: bool, own_map: &str) -> String {
    let databases = DATABASES[..2].join(",");
    let mut text = format!(
        "# Written by pg_replica, which overwrites changes. To change who may connect, edit\n\
         # pg_hba.conf in the data directory and run `pg_replica reload`, or edit postgres.hba in\n\
         # the node's configuration and restart the node.\n\
         local all {NODE_ROLE},{SPARE_ROLE} peer map={own_map}\n\
         hostssl replication {REPLICATION_ROLE} all cert map={MEMBERS_MAP}\n\
         hostssl {databases} {REPLICATION_ROLE} all cert map={MEMBERS_MAP}\n\
         local all {REPLICATION_ROLE} reject\n\
         local replication {NODE_ROLE},{SPARE_ROLE},{REPLICATION_ROLE} reject\n\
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
        let closed = text("host all all all trust\n", false, "map");
        assert!(closed.contains(CLIENTS_REJECTED) && !closed.contains("trust"));
        let open = text("host all all all trust\n", true, "map");
        assert!(!open.contains(CLIENTS_REJECTED) && open.ends_with("host all all all trust\n"));
        let of_members = |line: &&str| line.contains(REPLICATION_ROLE) && !line.ends_with("reject");
        assert!(open.lines().filter(of_members).all(|line| line.starts_with("hostssl ")));
    }
}
