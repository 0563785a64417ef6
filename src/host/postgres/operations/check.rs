//! Health checks: a test write to each of the server's disks, and test logins.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::{Diagnostic, ToDiagnostic};
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::{Check, CheckFailure, ClientLimit, DiskSpace, PostgresError};
use rustix::process::Pid;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::names::parse_slot_name;
use crate::postgres::process::postmaster::is_running;
use crate::postgres::process::progress;
use crate::postgres::process::session::{
    LOCAL_TIMEOUT, Session, SessionError, check_streaming, connect_for_check, greet, greet_member,
    literal,
};
use crate::postgres::replication::slots;

use super::ManagedServer;
use super::client_limits;

/// A promotion needs a new WAL segment, and the first checkpoint needs a few more.
const FREE_BYTES_MIN: u64 = 48 << 20;
/// A failover writes only a few small files to the state directory.
const FREE_STATE_BYTES_MIN: u64 = 2 << 20;
/// The timeout for logging in to another member. It must be shorter than the timeout for the health
/// check as a whole.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the queries that follow a login. A successful login shows that the server is
/// alive. Slow queries must not cause the whole check to time out, or the server would be reported
/// as unresponsive.
const QUERIES_TIMEOUT: Duration = Duration::from_millis(1_200);
/// During a flood of connections, a login gets through now and then. That must not clear the
/// warning.
const NO_SLOT_SHOWN_FOR: Duration = Duration::from_secs(20);

/// The disk check in progress. Only one runs at a time, because each would tie up a thread for as
/// long as the disk hangs.
#[derive(Debug, Default)]
struct DiskCheck(tokio::sync::Mutex<Option<JoinHandle<Result<(), CheckFailure>>>>);

/// Runs the checks that the agent requests.
pub(super) struct HealthChecker {
    server: Arc<ManagedServer>,
    disk_check: DiskCheck,
    /// The limits that clients were hitting at the last login check.
    client_limits: Mutex<Vec<ClientLimit>>,
    /// When the server last had no slot even for the node's login.
    no_slot_at: Mutex<Option<Instant>>,
}

impl HealthChecker {
    pub(super) fn new(server: Arc<ManagedServer>) -> Self {
        Self {
            server,
            disk_check: DiskCheck::default(),
            client_limits: Mutex::default(),
            no_slot_at: Mutex::default(),
        }
    }

    pub(super) fn client_limits(&self) -> Vec<ClientLimit> {
        let mut limits = self.client_limits.lock().clone();
        let had_no_slot = self.no_slot_at.lock().is_some_and(|at| at.elapsed() < NO_SLOT_SHOWN_FOR);
        if had_no_slot && !limits.contains(&ClientLimit::Connections) {
            limits.push(ClientLimit::Connections);
        }
        limits
    }

    pub(super) async fn run(&self, check: &Check) -> Result<(), CheckFailure> {
        match check {
            Check::Disk => self.disk_check.run(self.server.instance()).await,
            Check::Login(_, address) => {
                // Use the same kind of login as a failover. Damaged databases are detected by the
                // other member's local login check.
                let login =
                    timeout(LOGIN_TIMEOUT, check_streaming(self.server.instance(), address));
                match login.await {
                    Ok(login) => login.map(drop).map_err(failure_of_login),
                    Err(_) => Err(failure_of_slow_login(greet_member(address).await)),
                }
            }
            Check::OwnLogin => self.check_own_login().await,
        }
    }

    async fn check_own_login(&self) -> Result<(), CheckFailure> {
        match connect_for_check(self.server.instance()).await {
            Ok(session) => {
                let check = async {
                    if let Some(limits) = client_limits::reached(&session).await {
                        *self.client_limits.lock() = limits;
                    }
                    self.check_fitness(&session).await
                };
                timeout(QUERIES_TIMEOUT, check).await.unwrap_or(Ok(()))?;
            }
            Err(SessionError::TimedOut(_)) => {
                let failure = failure_of_slow_login(greet(self.server.instance()).await);
                // If this fails, the next check tries again.
                let _ = timeout(QUERIES_TIMEOUT, self.end_waits_for_catalogs()).await;
                return Err(failure);
            }
            // The next primary would have the same clients, and a failover needs no session.
            Err(SessionError::Refused(SqlState::TOO_MANY_CONNECTIONS, _)) => {
                *self.no_slot_at.lock() = Some(Instant::now());
                // If there is no cached session either, maintenance fails, which is reported.
                if let Ok(session) = self.server.session().await {
                    timeout(QUERIES_TIMEOUT, self.check_fitness(&session))
                        .await
                        .unwrap_or(Ok(()))?;
                }
            }
            Err(error) => return Err(failure_of_login(error)),
        }
        check_writable_after_promotion(self.server.instance())
    }

    async fn check_fitness(&self, session: &Session) -> Result<(), CheckFailure> {
        // Queries are expensive in a new session, so run the next two checks only if there are
        // signs of trouble.
        if let Ok(state) = self.server.observer().state().await
            && let Some(standby) = state.standby()
        {
            if state.slots.iter().all(|slot| parse_slot_name(&slot.name).is_none()) {
                check_room_for_slots(session, self.server.instance().node).await?;
            }
            if standby.replay_hold().is_some() {
                check_checkpointer(session).await?;
            }
        }
        check_locales(session).await?;
        check_libraries(session).await
    }

    /// Any role can request an exclusive lock on `pg_authid`, because `CREATE RULE` checks
    /// privileges only after acquiring the lock. All logins queue up behind such a request.
    async fn end_waits_for_catalogs(&self) -> Result<(), SessionError> {
        const WAITING: &str = "select pid from pg_lock_status() where not pg_is_in_recovery() \
             and locktype = 'relation' and database = 0 and mode = 'AccessExclusiveLock' \
             and not granted";
        let ended = self.server.session().await?.end_processes(WAITING).await?;
        if ended > 0 {
            tracing::warn!(
                "terminated {ended} sessions that were blocking all logins by waiting for an \
                 exclusive lock on a shared catalog; see the PostgreSQL log for their statements"
            );
        }
        Ok(())
    }
}

impl DiskCheck {
    async fn run(&self, instance: &PostgresInstance) -> Result<(), CheckFailure> {
        let mut running = self.0.lock().await;
        let data = instance.data.clone();
        let home = instance.home.clone();
        let check = move || check_volumes(&data, &home);
        let ended = running.get_or_insert_with(|| spawn_blocking(check)).await;
        *running = None;
        ended.unwrap_or_else(|error| Err(CheckFailure::Refused(Diagnostic::private(error))))
    }
}

/// Checks for a setting that has no effect on a standby, but would block all writes after a
/// failover.
fn check_writable_after_promotion(instance: &PostgresInstance) -> Result<(), CheckFailure> {
    const NAME: &str = "default_transaction_read_only";
    let is_on = |it: String| ["on", "true", "yes", "1"].contains(&&*it.to_lowercase());
    let is_standby = instance.data.join("standby.signal").exists();
    if is_standby && instance.altered(NAME).is_some_and(is_on) {
        return Err(CheckFailure::Unfit(diagnostic!(
            "sessions would be read-only after a promotion; run ALTER SYSTEM RESET {} on that \
             member",
            NAME
        )));
    }
    Ok(())
}

/// On a new standby, users may take all the replication slots before the node can create slots for
/// the members.
async fn check_room_for_slots(session: &Session, node: NodeId) -> Result<(), CheckFailure> {
    const IF_FULL: &str = "select count(*) from pg_get_replication_slots() \
         having pg_is_in_recovery() and not bool_or(slot_name ~ '^pg_replica_n') \
         and count(*) >= current_setting('max_replication_slots')::int";
    let rows = session.rows(IF_FULL, LOCAL_TIMEOUT).await.unwrap_or_default();
    let Some(all) = rows.first().and_then(|row| row.number(0)) else { return Ok(()) };
    Err(CheckFailure::Unfit(diagnostic!(
        "standbys would be unable to follow this member, because all its replication slots are in \
         use; {}",
        slots::how_to_make_room(node, all)
    )))
}

/// If a database's locale is not installed, a standby can still replay WAL for that database, but
/// rejects all connections to it. The node tests the locales without connecting to each database,
/// because its session would block `DROP DATABASE`.
async fn check_locales(session: &Session) -> Result<(), CheckFailure> {
    const LOAD: &str = "select set_config('lc_time', locale, true) from (select distinct \
         unnest(array[datcollate, datctype])::text from pg_database where datallowconn) it(locale)";
    match session.execute(LOAD, LOCAL_TIMEOUT).await {
        Err(SessionError::Refused(SqlState::INVALID_PARAMETER_VALUE, why)) => {
            let locale = why.split('"').nth(3).unwrap_or_default();
            Err(CheckFailure::Unfit(diagnostic!(
                "a database uses locale {}, which is not installed on the member's host; install \
                 the locale and restart PostgreSQL on that member",
                format!("{locale:?}")
            )))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// `ALTER ROLE ALL` can make every login load a missing library. The node overrides these settings
/// in its own sessions, so it has to load the libraries explicitly to notice.
async fn check_libraries(session: &Session) -> Result<(), CheckFailure> {
    const SETTINGS: &str = "select unnest(setconfig) from pg_db_role_setting \
         where setdatabase = 0 and setrole = 0";
    for row in session.rows(SETTINGS, LOCAL_TIMEOUT).await.unwrap_or_default() {
        let Some((name, list)) = row.text(0).and_then(|it| it.split_once('=')) else { continue };
        let directory = match name {
            "session_preload_libraries" => "",
            "local_preload_libraries" => "$libdir/plugins/",
            _ => continue,
        };
        let libraries = list.split(',').map(|library| library.trim().trim_matches('"'));
        for library in libraries.filter(|library| !library.is_empty()) {
            let directory = if library.contains('/') { "" } else { directory };
            let load = format!("load {}", literal(&format!("{directory}{library}")));
            if let Err(SessionError::Refused(SqlState::UNDEFINED_FILE, why)) =
                session.execute(&load, LOCAL_TIMEOUT).await
            {
                return Err(CheckFailure::Refused(diagnostic!(
                    "clients are being refused: {}; install the library, or run ALTER ROLE ALL \
                     RESET {} in a session with PGOPTIONS='-c {}='",
                    why,
                    Diagnostic::public(name),
                    Diagnostic::public(name)
                )));
            }
        }
    }
    Ok(())
}

/// When the startup process replays `DROP DATABASE`, it waits at a barrier for all other processes.
/// A promotion cannot complete during this wait. If a client session is blocking the barrier, the
/// node can terminate the session, but it cannot do that to the checkpointer.
async fn check_checkpointer(session: &Session) -> Result<(), CheckFailure> {
    const IF_AT_BARRIER: &str = "select pid from pg_stat_get_activity(null) \
         where backend_type = 'checkpointer' and exists (select from pg_stat_get_activity(null) \
         where backend_type = 'startup' and wait_event = 'ProcSignalBarrier')";
    let rows = session.rows(IF_AT_BARRIER, LOCAL_TIMEOUT).await.unwrap_or_default();
    let checkpointer = rows.first().and_then(|row| Pid::from_raw(row.number(0)?));
    let Some(stuck) = checkpointer.filter(|pid| progress::is_stuck(*pid)) else { return Ok(()) };
    Err(CheckFailure::Unfit(diagnostic!(
        "replay is waiting for the checkpointer (process {}), which is stopped or waiting for \
         its disk",
        Diagnostic::public(stuck)
    )))
}

/// What a volume is used for. If it has several uses, the first one listed applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VolumeUse {
    Data,
    Tablespace,
    Wal,
    State,
}

/// Tests each file system once, and returns the most severe failure.
fn check_volumes(data: &Path, home: &Path) -> Result<(), CheckFailure> {
    let tablespaces = fs::read_dir(data.join("pg_tblspc")).into_iter().flatten().flatten();
    let mut volumes = vec![(data.to_owned(), VolumeUse::Data)];
    volumes.extend(tablespaces.map(|entry| (entry.path(), VolumeUse::Tablespace)));
    volumes.push((data.join("pg_wal"), VolumeUse::Wal));
    // If the server is down, a missing directory is a fault of the database, which a base backup
    // can repair. `is_running` comes last because it scans all processes on the host.
    volumes.retain(|(directory, _)| directory.try_exists().unwrap_or(true) || is_running(data));
    let mut devices = BTreeSet::new();
    volumes
        .retain(|(directory, _)| devices.insert(fs::metadata(directory).map(|it| it.dev()).ok()));
    volumes.push((home.to_owned(), VolumeUse::State));

    let failures = volumes.iter().filter_map(|(directory, it)| check_volume(directory, *it).err());
    let worst = failures.min_by_key(|failure| match failure {
        CheckFailure::Dead(_) => 0,
        CheckFailure::Full { .. } => 1,
        CheckFailure::Refused(_) | CheckFailure::Unfit(_) => 2,
    });
    worst.map_or(Ok(()), Err)
}

fn check_volume(directory: &Path, used_for: VolumeUse) -> Result<(), CheckFailure> {
    let shown = directory.display();
    let free = match sync_in(directory) {
        Ok(free) => free,
        // This includes a file system that has free blocks, but no inodes.
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            0
        }
        Err(error) if is_damage(&error) => {
            return Err(CheckFailure::Dead(diagnostic!("{}: {}", shown, error)));
        }
        Err(error) => return Err(CheckFailure::Refused(diagnostic!("{}: {}", shown, error))),
    };
    // On a full WAL volume, commits continue for as long as PostgreSQL can recycle segments. Once
    // it runs out of segments, it panics and a normal failover follows.
    let has_tables = matches!(used_for, VolumeUse::Data | VolumeUse::Tablespace);
    if has_tables && free < DiskSpace::FULL_BELOW_BYTES {
        let is_tablespace = used_for == VolumeUse::Tablespace;
        return Err(CheckFailure::Full { directory: shown.to_string(), is_tablespace });
    }
    let needed = if used_for == VolumeUse::State { FREE_STATE_BYTES_MIN } else { FREE_BYTES_MIN };
    if free < needed {
        return Err(CheckFailure::Refused(diagnostic!(
            "{}: only {} MB are free",
            shown,
            free >> 20
        )));
    }
    Ok(())
}

/// Writes and syncs a file, and returns the free space. The file is anonymous, so base backups and
/// rewinds never see it, and a crash leaves nothing behind.
fn sync_in(directory: &Path) -> io::Result<u64> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(b"pg_replica checks this disk\n")?;
    file.sync_data()?;
    let space = rustix::fs::fstatvfs(&file)?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

/// Whether the error indicates a failed disk. Running out of space or file descriptors is not a
/// disk failure, because another process may be the cause.
fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::NotFound)
        || error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

/// A lock or a busy host can delay a login, but the postmaster still responds to a new connection
/// in those cases.
fn failure_of_slow_login(greeting: Result<(), SessionError>) -> CheckFailure {
    match greeting {
        Ok(()) => CheckFailure::Refused("the server is responding, but the login timed out".into()),
        Err(error) => failure_of_login(error),
    }
}

/// An error from the server proves that it is alive, unless the error reports damaged files.
fn failure_of_login(error: SessionError) -> CheckFailure {
    let is_alive = match &error {
        SessionError::NotListening(_)
        | SessionError::Unreachable(_)
        | SessionError::TimedOut(_) => false,
        SessionError::Starting | SessionError::Stopping | SessionError::Failed(_) => true,
        SessionError::Refused(..) => !error.shows_damage(),
    };
    let why = PostgresError::from(error).to_diagnostic();
    if is_alive { CheckFailure::Refused(why) } else { CheckFailure::Dead(why) }
}
