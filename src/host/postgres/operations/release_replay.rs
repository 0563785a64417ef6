//! Unblocks WAL replay on a standby.
//!
//! PostgreSQL must replay all local WAL before it can promote a standby or start a WAL receiver.

use std::time::Duration;

use pg_replica_protocol::ids::Lsn;
use pg_replica_protocol::postgres::{PostgresError, ReplayHold};
use tokio::time::{Instant, sleep};

use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, literal};
use crate::postgres::wal::control_file::ControlFile;

use super::{ManagedServer, OsPostgres};

/// The startup process needs a moment to notice that it can continue.
const RESUME_DELAY: Duration = Duration::from_millis(30);
/// How long terminated sessions may take to exit. Hundreds of them have to fit, because the
/// alternative costs a crash recovery.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn remove_replay_hold(postgres: &OsPostgres) -> Result<(), PostgresError> {
    let server = postgres.server();
    let seen = postgres.observation().await?;
    let Some(hold) = seen.replay_hold else { return Ok(()) };
    let done = match hold {
        ReplayHold::Paused => {
            let was_paused = server.observer().resume_replay().await?;
            was_paused.then(|| "resumed WAL replay".to_owned())
        }
        ReplayHold::Delayed => {
            server.reloaded(server.change_settings(|it| it.no_apply_delay = true)?).await?;
            Some("disabled recovery_min_apply_delay".to_owned())
        }
        ReplayHold::Query => {
            // Canceling the query is not enough, because its transaction would keep its snapshot
            // and locks.
            let ended = server.observer().terminate_all_sessions().await?;
            (ended > 0).then(|| format!("terminated {ended} client sessions"))
        }
    };
    if let Some(done) = done {
        tracing::warn!(
            "{done} so that this standby can replay its local WAL and start streaming. Delayed \
             replay could hold up commits or a failover. To exempt this member, tag it no_failover"
        );
    }
    sleep(RESUME_DELAY).await;
    if hold == ReplayHold::Query {
        kill_if_sessions_remain(postgres, seen.replay_lsn).await?;
    }
    Ok(())
}

/// A session cannot exit while it is suspended, or in a function that does not check for
/// interrupts. PostgreSQL cannot survive the loss of one process, so the whole server is killed.
async fn kill_if_sessions_remain(
    postgres: &OsPostgres,
    blocked_at: Option<Lsn>,
) -> Result<(), PostgresError> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let is_overdue = Instant::now() >= deadline;
        let seen = postgres.observation().await?;
        if seen.replay_hold != Some(ReplayHold::Query) || seen.replay_lsn != blocked_at {
            return Ok(());
        }
        if is_overdue {
            kill_server(&postgres.instance().data, KillReason::SessionBlocksReplay).await;
            return Ok(());
        }
        // A client may have reconnected and blocked replay again.
        postgres.server().observer().terminate_all_sessions().await?;
        sleep(RESUME_DELAY).await;
    }
}

/// A standby pauses replay indefinitely if the primary has restarted with a higher value for a
/// parameter such as `max_connections`. Resuming replay makes the standby shut down, and the node
/// then restarts it with the primary's values.
pub(super) async fn restart_if_parameters_too_low(
    server: &ManagedServer,
    session: &Session,
) -> Result<(), PostgresError> {
    if !server.observer().state().await?.standby().is_some_and(|standby| standby.is_paused) {
        return Ok(());
    }
    for (name, minimum) in ControlFile::read(server.instance()).await?.standby_minimums {
        let is_lower = format!("select current_setting({})::bigint < {minimum}", literal(name));
        if session.row(&is_lower, LOCAL_TIMEOUT).await?.is_true(0) {
            tracing::warn!(
                "restarting the standby with {name} = {minimum} to match the primary, because \
                 replay cannot continue with a lower value. Set it for all members with \
                 `pg_replica config set parameters.{name}={minimum}`"
            );
            server.observer().resume_replay().await?;
            break;
        }
    }
    Ok(())
}
