//! Creating a new database cluster with `initdb`.

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::{ClusterId, Epoch, SystemId};
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::{self, ServerSettings};
use crate::postgres::directory_state::{DirectoryState, StagedWork};
use crate::postgres::files::{is_empty, transient};
use crate::postgres::programs::run;
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;

use super::copy_progress::CopyProgress;
use super::roles::create_roles;
use super::staging::Staging;
use super::wal_directory::{check_no_old_wal, wal_option};

/// Runs `initdb` for `cluster`, and records that the first timeline was created in `epoch`.
pub(crate) async fn initdb(
    instance: &PostgresInstance,
    cluster: ClusterId,
    epoch: Epoch,
    progress: &CopyProgress,
) -> Result<SystemId, PostgresError> {
    if !is_empty(&instance.data).map_err(transient)? {
        let data = instance.data.display();
        let why = diagnostic!("could not create a database cluster because {} is not empty", data);
        return Err(PostgresError::Permanent(why));
    }
    let staging = Staging::claim(instance).await.map_err(transient)?;
    staging.discard().await.map_err(transient)?;
    let is_new = instance.wal_parent.as_deref().map_or(Ok(()), check_no_old_wal);
    is_new.map_err(Diagnostic::public).map_err(PostgresError::Transient)?;
    let work = staging.begin(StagedWork::default()).map_err(transient)?;
    let new = staging.path();
    let mut command = instance.command("initdb");
    // If the node is killed, initdb keeps running. The restarted node uses this working directory
    // to find the orphaned process.
    command.current_dir(&instance.home);
    command
        .arg("-D")
        .arg(&new)
        .args(["-U", &instance.superuser, "--encoding", "UTF8", "--locale", "C.UTF-8"])
        .args(["--data-checksums", "--auth-local", "peer", "--auth-host", "scram-sha-256"])
        // The installation syncs the whole file system instead.
        .args(["--no-instructions", "--no-sync"])
        .args(work.wal_directory.as_deref().map(wal_option))
        // The user's options come last, so that they override ours.
        .args(&instance.initdb_options);
    progress.watch(&new, run(command)).await?;
    let single_user = || {
        let mut command = instance.command("postgres");
        command.args(["--single", "-D"]).arg(&new);
        command
    };
    create_roles(instance, single_user).await?;
    TimelineEpochs::of_new_cluster(cluster, epoch).write(&new).map_err(transient)?;
    let new_instance = PostgresInstance { data: new.clone(), ..instance.clone() };
    settings::write(&new_instance, &ServerSettings::default()).map_err(transient)?;
    let system_id = ControlFile::read(&new_instance).await?.system_id;
    staging.install(DirectoryState::Ready, None).await.map_err(transient)?;
    Ok(system_id)
}
