//! Generates the client authentication files (`hba.conf` and `ident.conf`) in the node's home
//! directory.
//!
//! The `pg_hba.conf` in the data directory belongs to the user. The generated file contains the
//! rules that members need, followed by the last good version of the user's file. While the server
//! is closed to clients, the user's rules are replaced with `reject` rules. `ident.conf` is
//! generated from `pg_ident.conf` in a similar way.

use std::collections::BTreeSet;
use std::{fs, io};

use pg_replica_node::api::HbaRule;
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::ids::NodeId;

use super::instance::PostgresInstance;
use super::names::{DATABASES, DRILL_ROLE, NODE_ROLE, REPLICATION_ROLE};
use super::revocation::Revocation;
use super::user_files::UserFile;

/// This comment appears in `hba.conf` while all clients are being rejected.
const CLIENTS_REJECTED: &str = "# Clients are not accepted yet.";

/// The user name map for member certificates.
const MEMBERS_MAP: &str = "pg_replica_members";
/// The file in the node's home directory that holds the entries of [`MEMBERS_MAP`].
const MEMBERS_FILE: &str = "members.ident";
/// The user name map for the operating system user that runs the node.
const NODE_MAP: &str = "pg_replica_node";

/// Writes both files. PostgreSQL reads them when it starts or reloads.
pub(crate) fn write(instance: &PostgresInstance, accepts_clients: bool) -> io::Result<()> {
    let own = |role: &str| format!("{NODE_MAP} \"{}\" {role}\n", instance.user);
    let mut maps = [NODE_ROLE, REPLICATION_ROLE].map(own).concat();
    let upgrade_login =
        fs::read_to_string(instance.upgrade_login_file()).map(|it| format!("\"{it}\""));
    maps.extend(upgrade_login.as_deref().map(own));
    let members = instance.read_text(&instance.home.join(MEMBERS_FILE))?;
    maps += &(members.replace(REPLICATION_ROLE, DRILL_ROLE) + &members);
    maps.extend(UserFile::Ident.last_good(instance));
    instance.write_if_changed(&instance.ident_file(), &maps)?;
    let clients = UserFile::Hba.last_good(instance);
    let clients = clients.unwrap_or_else(|| UserFile::Hba.present(instance));
    let upgrade_login = upgrade_login.map(|role| format!("local all {role} peer map={NODE_MAP}\n"));
    let clients = upgrade_login.unwrap_or_default() + &clients;
    instance.write_if_changed(&instance.hba_file(), &text(&clients, accepts_clients)).map(drop)
}

/// Records which members' certificates may log in. Returns whether the list changed.
pub(crate) fn set_members(
    instance: &PostgresInstance,
    members: &BTreeSet<NodeId>,
) -> io::Result<bool> {
    let names = members.iter().map(|node| member_name(*node, &instance.cluster));
    let lines: String =
        names.map(|name| format!("{MEMBERS_MAP} \"{name}\" {REPLICATION_ROLE}\n")).collect();
    let file = instance.home.join(MEMBERS_FILE);
    Revocation::Member.note(instance, &instance.read_text(&file).unwrap_or_default(), &lines)?;
    instance.write_if_changed(&file, &lines)
}

/// How many members may log in.
pub(super) fn member_count(instance: &PostgresInstance) -> usize {
    instance.read_text(&instance.home.join(MEMBERS_FILE)).unwrap_or_default().lines().count()
}

/// Whether the current `hba.conf` accepts clients.
pub(crate) fn accepts_clients(instance: &PostgresInstance) -> bool {
    fs::read_to_string(instance.hba_file()).is_ok_and(|text| !text.contains(CLIENTS_REJECTED))
}

/// Returns the client rules from the generated `hba.conf`. These can differ from the user's source
/// files, because edits are applied only on reload, and invalid edits are never applied.
pub(crate) fn client_rules(instance: &PostgresInstance) -> io::Result<Vec<HbaRule>> {
    let written = fs::read_to_string(instance.hba_file())?;
    let Some(clients) = written.strip_prefix(&text("", true)) else {
        return Err(io::Error::other("this member is not accepting clients yet"));
    };
    let mut sources = UserFile::Hba.present_lines(instance);
    let with_source = |rule: &str| {
        let position = sources.iter().position(|line| line.text == rule);
        let source = position.map(|position| sources.remove(position).place);
        HbaRule { rule: rule.to_owned(), source }
    };
    Ok(clients.lines().map(with_source).collect())
}

/// Builds `hba.conf`. Our roles need no passwords, because the node uses peer authentication and
/// other members use certificates. The node also logs in for the members whose replication it
/// forwards.
fn text(clients: &str, accepts_clients: bool) -> String {
    let databases = DATABASES[..2].join(",");
    let mut text = format!(
        "# Written by pg_replica, which overwrites changes. To change who may connect, run\n\
         # `pg_replica config set hba=RULE`.\n\
         local all {NODE_ROLE} peer map={NODE_MAP}\n\
         hostssl replication {REPLICATION_ROLE} all cert map={MEMBERS_MAP}\n\
         hostssl {databases} {REPLICATION_ROLE} all cert map={MEMBERS_MAP}\n\
         local all {REPLICATION_ROLE} reject\n\
         local replication {REPLICATION_ROLE} peer map={NODE_MAP}\n\
         local replication {NODE_ROLE} reject\n\
         host all {REPLICATION_ROLE} all reject\n\
         host replication {REPLICATION_ROLE} all reject\n\
         host all {NODE_ROLE} all reject\n\
         host replication {NODE_ROLE} all reject\n"
    );
    if accepts_clients {
        text += &format!("hostssl postgres {DRILL_ROLE} all cert map={MEMBERS_MAP}\n{clients}");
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
        let closed = text("host all all all trust\n", false);
        assert!(closed.contains(CLIENTS_REJECTED) && !closed.contains("trust"));
        let open = text("host all all all trust\n", true);
        assert!(!open.contains(CLIENTS_REJECTED) && open.ends_with("host all all all trust\n"));
        let admits_members =
            |line: &&str| line.contains(REPLICATION_ROLE) && !line.ends_with("reject");
        let is_verified = |line: &str| line.starts_with("hostssl ") || line.ends_with(NODE_MAP);
        assert!(open.lines().filter(admits_members).all(is_verified));
    }
}
