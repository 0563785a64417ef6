//! The roles that the node and the members use.

use std::path::Path;
use std::process::Stdio;

use pg_replica_protocol::postgres::PostgresError;
use tokio::io::AsyncWriteExt;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::{NODE_ROLE, REPLICATION_ROLE};
use crate::postgres::files::transient;
use crate::postgres::programs::error_lines;

/// Creates the roles in the stopped database cluster at `data`, or gives existing ones the password
/// and rights that they need. Uses single-user mode, in which nobody else can connect. The SQL goes
/// through a pipe, because other users can read a program's arguments.
pub(super) async fn create_roles(
    instance: &PostgresInstance,
    data: &Path,
) -> Result<(), PostgresError> {
    let mut command = instance.command("postgres");
    command
        .args(["--single", "-j", "-D"])
        .arg(data)
        .args(["-c", "password_encryption=scram-sha-256", "-c", "log_statement=none", "postgres"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(transient)?;
    if let Some(mut pipe) = child.stdin.take() {
        // With -j, a statement ends with a semicolon and an empty line.
        let sql = statements(instance).replace(";\n", ";\n\n");
        pipe.write_all(sql.as_bytes()).await.map_err(transient)?;
    }
    let output = child.wait_with_output().await.map_err(transient)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() || stderr.contains("ERROR:") {
        let why = error_lines(&stderr).replace(&instance.secret, "***");
        return Err(PostgresError::Transient(format!(
            "cannot create the roles {NODE_ROLE} and {REPLICATION_ROLE}: {why}"
        )));
    }
    Ok(())
}

fn statements(instance: &PostgresInstance) -> String {
    let checkpoint = if instance.installation.has_checkpoint_role() {
        format!("grant pg_checkpoint to {REPLICATION_ROLE};\n")
    } else {
        String::new()
    };
    let create = |role: &str| {
        format!(
            "if not exists (select from pg_roles where rolname = '{role}') \
             then create role {role}; end if;"
        )
    };
    format!(
        "do $$begin {keeper} {replication} end$$;\n\
         alter role {NODE_ROLE} superuser login password '{secret}';\n\
         alter role {REPLICATION_ROLE} replication login password '{secret}';\n\
         grant pg_read_all_stats, pg_signal_backend to {REPLICATION_ROLE};\n\
         grant execute on function pg_ls_dir(text, boolean, boolean) to {REPLICATION_ROLE};\n\
         grant execute on function pg_stat_file(text, boolean) to {REPLICATION_ROLE};\n\
         grant execute on function pg_read_binary_file(text) to {REPLICATION_ROLE};\n\
         grant execute on function pg_read_binary_file(text, bigint, bigint, boolean) to \
         {REPLICATION_ROLE};\n\
         {checkpoint}",
        keeper = create(NODE_ROLE),
        replication = create(REPLICATION_ROLE),
        secret = instance.secret
    )
}
