//! Replaces the data directory with a base backup of another member (`pg_basebackup`).

use std::io;
use std::path::Path;
use std::time::Duration;

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::postgres::{PostgresError, Upstream};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::SqlState;

use crate::guard::kill_copy_tools;
use crate::postgres::configuration::conninfo::conninfo;
use crate::postgres::configuration::installation::Installation;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::directory_state::{DirectoryState, StagedWork};
use crate::postgres::files::{is_empty, replace_file, transient};
use crate::postgres::process::POLL_INTERVAL;
use crate::postgres::process::session::{Session, SessionError, connect_for_copy, session_options};
use crate::postgres::programs::run;

use super::attempts::Attempts;
use super::copy_progress::CopyProgress;
use super::staging::Staging;
use super::tablespaces::{self, CopiedTablespace};
use super::wal_directory::wal_option;
use super::{QUERY_TIMEOUT, SIZE_TIMEOUT, retained, volumes};

/// How long to wait for the primary to accept logins from a new member. This normally takes a
/// fraction of a second.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between those login attempts. It should not be too short, because the primary logs
/// every failed attempt.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a standby to catch up with the primary.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for checking whether a standby is a suitable source, which involves a checkpoint on both
/// the primary and the standby. If no standby passes the check, the base backup is taken from the
/// primary.
const CHECK_TIMEOUT: Duration = Duration::from_mins(10);

/// Takes a base backup from one of `sources`, the last of which is the primary. The current data
/// directory stays in place until the backup is complete. It is then renamed and retained.
pub(crate) async fn base_backup(
    instance: &PostgresInstance,
    sources: &[Upstream],
    progress: &CopyProgress,
    attempts: &Attempts,
) -> Result<(), PostgresError> {
    let Some((primary, standbys)) = sources.split_last() else {
        return Err(PostgresError::Transient(
            "no member is available as a base backup source".into(),
        ));
    };
    instance.disks.check().map_err(Diagnostic::public).map_err(PostgresError::Transient)?;
    let oldest =
        PostgresInstance { installation: instance.installation.oldest(), ..instance.clone() };
    let installation =
        installation_for(instance, primary, &connect_when_admitted(&oldest, primary).await?)
            .await?;
    let present = instance;
    let instance = &PostgresInstance { installation, ..instance.clone() };
    let client = connect_for_copy(instance, &primary.address).await?;
    check_is_primary(primary, &client).await?;
    let source = tablespaces::of_source(&client).await.map_err(not_started)?;
    let staging = Staging::claim(present).await.map_err(transient)?;
    staging.discard().await.map_err(transient)?;
    free_shared_memory(present).await;
    let shortage = tablespaces::shortage(&instance.data, &source);
    if let Some(shortage) = shortage.or_else(|| attempts.known_shortage(instance)) {
        let why = attempts.make_room(instance, shortage).await;
        return Err(why.map(Diagnostic::public).map_or_else(transient, PostgresError::Transient));
    }
    let standbys = attempts.next_sources(standbys);
    let tablespaces = tablespaces::plan(source).map_err(transient)?;
    let locations = tablespaces.iter().map(|it| it.to.clone()).collect();
    let work = StagedWork { tablespaces: locations, ..StagedWork::default() };
    let work = staging.begin(work).map_err(transient)?;
    tablespaces::create(&tablespaces)?;
    // Choosing a source forces a checkpoint, so all cheaper checks come first.
    let source = choose_source(instance, primary, &client, standbys).await;
    drop(client);

    let copy = staging.path();
    let mut command = instance.command("pg_basebackup");
    // pg_basebackup forks a WAL streaming process, which survives if its parent is killed. We find
    // both processes by their working directory.
    command.current_dir(&copy).arg("-D").arg(&copy);
    command.args(["-d", &conninfo(instance, source), "-X", "stream", "-c", "fast"]);
    // The installation syncs the whole file system instead.
    command.args(["--no-password", "--no-sync"]).env("PGOPTIONS", session_options(instance));
    command.args(work.wal_directory.as_deref().map(wal_option));
    for CopiedTablespace { from, to } in &tablespaces {
        let escaped = |path: &str| path.replace('=', "\\=");
        let mapping = format!("{}={}", escaped(from), escaped(&to.to_string_lossy()));
        command.args(["--tablespace-mapping", &mapping]);
    }
    let running = RunningBackup(&copy);
    let copied = progress.run(command, |_| {}).await;
    drop(running);
    if let Err(why) = copied {
        // Clean up now, because the disk may be full and the next attempt may be a long way off.
        drop(staging.discard().await);
        return Err(PostgresError::CopyFailed(why.to_diagnostic()));
    }
    install(present, staging).await.map_err(transient)
}

async fn install(instance: &PostgresInstance, staging: Staging) -> io::Result<()> {
    volumes::forget(&staging.path())?;
    replace_file(&staging.path().join("standby.signal"), b"")?;
    if is_empty(&instance.data)? {
        return staging.install(DirectoryState::Ready, None).await;
    }
    let retained = retained::data_path(instance);
    staging.install(DirectoryState::Ready, Some(&retained)).await?;
    tracing::info!("retained the old data directory as {}", retained.display());
    Ok(())
}

/// A new member may try to connect before the primary has added its certificate name to
/// `pg_ident.conf` and reloaded. Authentication failures are therefore normal just after joining,
/// and are reported only if they persist.
async fn connect_when_admitted(
    instance: &PostgresInstance,
    primary: &Upstream,
) -> Result<Session, SessionError> {
    let deadline = Instant::now() + ADMISSION_TIMEOUT;
    loop {
        match connect_for_copy(instance, &primary.address).await {
            Err(SessionError::Refused(SqlState::INVALID_AUTHORIZATION_SPECIFICATION, _))
                if Instant::now() < deadline =>
            {
                sleep(ADMISSION_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// A killed server leaves files in `/dev/shm`, and only a server started on the same data directory
/// removes them. We trigger that cleanup by running PostgreSQL in check mode, which sets up shared
/// memory and exits without touching the database.
async fn free_shared_memory(instance: &PostgresInstance) {
    let mode: &[_] =
        if instance.installation.major() < 15 { &["--boot", "-x0"] } else { &["--check"] };
    let mut command = instance.server_command(mode);
    command.arg("--shared_buffers=1MB");
    // Ignore failures, because the data directory may be empty or damaged.
    drop(run(command).await);
}

/// Chooses the first suitable standby as the source, and falls back to the primary.
async fn choose_source<'a>(
    instance: &PostgresInstance,
    primary: &'a Upstream,
    primary_session: &Session,
    standbys: &'a [Upstream],
) -> &'a Upstream {
    for standby in standbys {
        let check = async {
            let client = connect_for_copy(instance, &standby.address).await?;
            can_be_copied(&client, primary_session).await
        };
        if let Ok(Ok(true)) = timeout(CHECK_TIMEOUT, check).await {
            tracing::info!(
                "taking the base backup from standby {} to reduce the load on the primary",
                standby.node
            );
            return standby;
        }
    }
    primary
}

/// Whether a base backup of `standby` would contain everything that the primary has committed so
/// far.
///
/// I3: the backup must contain every commit that this member may have confirmed before it lost its
/// data. Suppose n3 confirmed a commit at 0/500, lost its disk, and now copies n2, which has only
/// reached 0/400. If the primary n1 then failed, neither survivor would have the commit.
///
/// A backup of a standby contains the WAL up to the standby's minimum recovery point, so that point
/// must be at or past the primary's current insert position. We advance it by running a checkpoint
/// on the primary, and then a restartpoint on the standby.
async fn can_be_copied(standby: &Session, primary: &Session) -> Result<bool, SessionError> {
    const STREAMS: &str = "select exists (select from pg_stat_wal_receiver \
         where status = 'streaming') and pg_is_in_recovery()";
    const END_OF_WAL: &str = "select pg_current_wal_insert_lsn()";
    if !standby.row(STREAMS, QUERY_TIMEOUT).await?.is_true(0) {
        return Ok(false);
    }
    // The standby must use the same tablespace locations as the primary, because the tablespace
    // mapping was derived from the primary.
    if tablespaces::locations(standby).await? != tablespaces::locations(primary).await? {
        return Ok(false);
    }
    let end_of_wal = async || -> Result<String, SessionError> {
        let row = primary.row(END_OF_WAL, QUERY_TIMEOUT).await?;
        Ok(row.text(0).unwrap_or_default().to_owned())
    };
    let required = end_of_wal().await?;
    primary.execute("checkpoint", Duration::MAX).await?;
    let replayed = format!("select pg_last_wal_replay_lsn() >= '{}'", end_of_wal().await?);
    let caught_up = async {
        while !standby.row(&replayed, QUERY_TIMEOUT).await?.is_true(0) {
            sleep(POLL_INTERVAL).await;
        }
        Ok::<(), SessionError>(())
    };
    match timeout(CATCH_UP_TIMEOUT, caught_up).await {
        Ok(done) => done?,
        Err(_) => return Ok(false),
    }
    standby.execute("checkpoint", Duration::MAX).await?;
    let included =
        format!("select min_recovery_end_lsn >= '{required}' from pg_control_recovery()");
    Ok(standby.row(&included, SIZE_TIMEOUT).await?.is_true(0))
}

/// Kills all `pg_basebackup` processes when the backup finishes or is canceled.
struct RunningBackup<'a>(&'a Path);

impl Drop for RunningBackup<'_> {
    fn drop(&mut self) {
        // A process that is blocked on disk I/O cannot be killed, so use a separate thread to avoid
        // blocking the node. The next base backup waits for the process to exit.
        let directory = self.0.to_owned();
        drop(std::thread::spawn(move || kill_copy_tools(&directory)));
    }
}

/// L6: if the primary's host is restored from a snapshot, its PostgreSQL server briefly runs as a
/// stale standby. A base backup of that server would replace this member's newer data.
async fn check_is_primary(source: &Upstream, client: &Session) -> Result<(), PostgresError> {
    let answer = client.row("show in_hot_standby", QUERY_TIMEOUT).await.map_err(not_started)?;
    if answer.text(0) == Some("off") {
        return Ok(());
    }
    Err(PostgresError::Transient(diagnostic!(
        "could not take a base backup from {} because it is not a primary; pg_replica will retry \
         automatically",
        source.node
    )))
}

/// Finds the local binaries that match the source's major version.
async fn installation_for(
    instance: &PostgresInstance,
    source: &Upstream,
    client: &Session,
) -> Result<Installation, PostgresError> {
    let answer = client.row("show server_version_num", QUERY_TIMEOUT).await.map_err(not_started)?;
    let major = answer.number::<u32>(0).unwrap_or_default() / 10_000;
    let node = source.node;
    instance.installation.of_version(major).map_err(|why| {
        PostgresError::Transient(diagnostic!(
            "could not take a base backup from {}, which runs PostgreSQL {}: {}",
            node,
            major,
            why.to_string()
        ))
    })
}

/// Reports a failure as `Transient` rather than `Unknown`, because the base backup has not started.
fn not_started(why: SessionError) -> PostgresError {
    PostgresError::Transient(PostgresError::from(why).to_diagnostic())
}
