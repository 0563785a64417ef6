//! Replacing the data directory with a copy of another member's (`pg_basebackup`).

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::postgres::{PostgresError, Upstream};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::SqlState;

use crate::guard::kill_copy_tools;
use crate::postgres::configuration::conninfo::conninfo;
use crate::postgres::configuration::installation::Installation;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::files::{
    is_empty, remove_file, replace_file, sibling, sync_directory, sync_file_system, transient,
};
use crate::postgres::process::POLL_INTERVAL;
use crate::postgres::process::session::{Session, SessionError, connect_for_copy, session_options};
use crate::postgres::programs::run;
use crate::postgres::wal::completeness;

use super::attempts::Attempts;
use super::copy_progress::CopyProgress;
use super::tablespaces::{self, CopiedTablespace};
use super::wal_directory::{new_wal_option, remove_with_wal};
use super::{
    QUERY_TIMEOUT, SIZE_TIMEOUT, end_leftover_programs, move_into_place, retained,
    unfinished_rewind, unneeded_file, volumes,
};

/// How long the primary may take to admit a new member. It normally needs a fraction of a second.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between logins in that time. The primary logs each one that fails.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(250);
/// How long a standby may take to replay what the primary has written.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the checkpoints on both may take. After that the primary is copied.
const CHECK_TIMEOUT: Duration = Duration::from_mins(10);

/// Copies the source. The present data directory stays in place until the copy is complete, and is
/// then retained.
pub(crate) async fn base_backup(
    instance: &PostgresInstance,
    sources: &[Upstream],
    progress: &CopyProgress,
    attempts: &Attempts,
) -> Result<(), PostgresError> {
    let Some((primary, standbys)) = sources.split_last() else {
        return Err(PostgresError::Transient("there is no member to copy".into()));
    };
    instance.disks.check().map_err(Diagnostic::public).map_err(PostgresError::Transient)?;
    let of_any =
        PostgresInstance { installation: instance.installation.oldest(), ..instance.clone() };
    let installation =
        programs_for(instance, primary, &connect_when_admitted(&of_any, primary).await?).await?;
    let (present, instance) = (instance, &PostgresInstance { installation, ..instance.clone() });
    let client = connect_for_copy(instance, &primary.address).await?;
    check_is_primary(primary, &client).await?;
    let source = tablespaces::of_source(&client).await.map_err(not_begun)?;
    let copy = sibling(&instance.data, "copy");
    remove_unfinished_copy(instance)
        .await
        .and_then(|()| fs::create_dir(&copy))
        .map_err(transient)?;
    free_shared_memory(present).await;
    let shortage = tablespaces::shortage(&instance.data, &source);
    if let Some(shortage) = shortage.or_else(|| attempts.known_shortage(instance)) {
        let why = attempts.make_room(instance, shortage).await;
        return Err(why.map(Diagnostic::public).map_or_else(transient, PostgresError::Transient));
    }
    let standbys = attempts.standbys_to_copy(standbys, primary.epoch)?;
    let tablespaces = tablespaces::plan(source).map_err(transient)?;
    // This costs a checkpoint, so everything else that could fail comes before it.
    let source = choose_source(instance, primary, &client, standbys).await;
    drop(client);
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o700)).map_err(transient)?;
    let mut command = instance.command("pg_basebackup");
    // pg_basebackup has a second process, which outlives it if it is killed. Both are found by
    // their working directory.
    command.current_dir(&copy).arg("-D").arg(&copy);
    command.args(["-d", &conninfo(instance, source), "-X", "stream", "-c", "fast"]);
    command.arg("--no-password").env("PGOPTIONS", session_options(instance));
    command.args(instance.wal_parent.as_deref().map(new_wal_option));
    tablespaces::create(instance, &tablespaces)?;
    for CopiedTablespace { from, to } in &tablespaces {
        let escaped = |path: &str| path.replace('=', "\\=");
        let mapping = format!("{}={}", escaped(from), escaped(&to.to_string_lossy()));
        command.args(["--tablespace-mapping", &mapping]);
    }
    let running = RunningBackup(&copy);
    let copied = progress.run(command, |_| {}).await;
    drop(running);
    if let Err(why) = copied {
        // The disk may be full, and the next attempt far away.
        drop(remove_unfinished_copy(instance).await);
        attempts.count_failed_copy(&why, primary.epoch);
        return Err(why);
    }
    volumes::forget(&copy).map_err(transient)?;
    replace_file(&copy.join("standby.signal"), b"").map_err(transient)?;
    let directories = [copy.clone(), copy.join("pg_wal")].into_iter();
    for directory in directories.chain(tablespaces.into_iter().map(|it| it.to)) {
        sync_file_system(directory).await.map_err(transient)?;
    }
    if is_empty(&instance.data).map_err(transient)? {
        move_into_place(&copy, &instance.data).map_err(transient)?;
    } else {
        retained::replace_data(instance, &copy)?;
        sync_directory(instance.data.parent().unwrap_or(Path::new("/"))).map_err(transient)?;
    }
    present.installation.change_to(&instance.installation);
    tablespaces::keep(instance).map_err(transient)?;
    // These files were about the directory that was replaced.
    remove_file(&unneeded_file(&instance.data)).map_err(transient)?;
    unfinished_rewind::remove(&instance.data).map_err(transient)?;
    completeness::set_complete(&instance.data).map_err(transient)
}

/// A new member can learn that it has joined before the primary has reloaded `pg_ident.conf` with
/// the member's certificate name. That authentication failure is part of a normal join, so it is
/// reported only if it persists.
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

async fn remove_unfinished_copy(instance: &PostgresInstance) -> io::Result<()> {
    let (copy, of_instance) = (sibling(&instance.data, "copy"), instance.clone());
    // A leftover pg_rewind has the home as its working directory. It would go on writing to the
    // path of the data directory, where the copy will be.
    let directories = vec![copy.clone(), instance.home.clone()];
    let clear = move || {
        remove_with_wal(&of_instance, &copy)?;
        tablespaces::remove_leftovers(&of_instance)
    };
    end_leftover_programs(directories, clear).await
}

/// A killed server leaves files in `/dev/shm`, which only a server on the same directory removes.
/// In this mode, PostgreSQL sets up its shared memory and ends without touching the database.
async fn free_shared_memory(instance: &PostgresInstance) {
    let mode: &[_] =
        if instance.installation.major() < 15 { &["--boot", "-x0"] } else { &["--check"] };
    let mut command = instance.server_command(mode);
    command.arg("--shared_buffers=1MB");
    // The directory may be empty or damaged.
    drop(run(command).await);
}

/// A standby that can be copied, or else the primary.
async fn choose_source<'a>(
    instance: &PostgresInstance,
    primary: &'a Upstream,
    of_primary: &Session,
    standbys: &'a [Upstream],
) -> &'a Upstream {
    for standby in standbys {
        let check = async {
            let client = connect_for_copy(instance, &standby.address).await?;
            can_be_copied(&client, of_primary).await
        };
        if let Ok(Ok(true)) = timeout(CHECK_TIMEOUT, check).await {
            tracing::info!("copying {}, which is a standby, to spare the primary", standby.node);
            return standby;
        }
    }
    primary
}

/// I3: the copy has to contain every commit that this member may have confirmed before it lost its
/// data. The primary has all of them, but a standby may be behind. A copy of a standby contains the
/// WAL up to its minimum recovery point, so that one has to include everything that the primary has
/// now. A checkpoint on both sees to that.
async fn can_be_copied(standby: &Session, primary: &Session) -> Result<bool, SessionError> {
    const STREAMS: &str = "select exists (select from pg_stat_wal_receiver \
         where status = 'streaming') and pg_is_in_recovery()";
    const END_OF_WAL: &str = "select pg_current_wal_insert_lsn()";
    if !standby.row(STREAMS, QUERY_TIMEOUT).await?.is_true(0) {
        return Ok(false);
    }
    // The directories of the copy are planned from those of the primary.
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

/// Kills all processes of the base backup when it ends or is cancelled.
struct RunningBackup<'a>(&'a Path);

impl Drop for RunningBackup<'_> {
    fn drop(&mut self) {
        // A program that waits for the disk cannot die, and the node must not wait for it. The next
        // copy does.
        let directory = self.0.to_owned();
        drop(std::thread::spawn(move || kill_copy_tools(&directory)));
    }
}

/// L6: a primary's host that was put back to a snapshot runs an old standby for a moment. A copy of
/// that would replace the newer data here.
async fn check_is_primary(source: &Upstream, client: &Session) -> Result<(), PostgresError> {
    let answer = client.row("show in_hot_standby", QUERY_TIMEOUT).await.map_err(not_begun)?;
    if answer.text(0) == Some("off") {
        return Ok(());
    }
    Err(PostgresError::Transient(diagnostic!(
        "cannot copy {}: it is not a primary; this node tries again by itself",
        source.node
    )))
}

/// A copy has the version of its source.
async fn programs_for(
    instance: &PostgresInstance,
    source: &Upstream,
    client: &Session,
) -> Result<Installation, PostgresError> {
    let answer = client.row("show server_version_num", QUERY_TIMEOUT).await.map_err(not_begun)?;
    let (major, node) = (answer.number::<u32>(0).unwrap_or_default() / 10_000, source.node);
    instance.installation.of_version(major).map_err(|why| {
        PostgresError::Transient(diagnostic!(
            "cannot copy {}: it runs PostgreSQL {}, but {}",
            node,
            major,
            why
        ))
    })
}

/// Not `Unknown`: the base backup has not begun.
fn not_begun(why: SessionError) -> PostgresError {
    PostgresError::Transient(PostgresError::from(why).to_diagnostic())
}
