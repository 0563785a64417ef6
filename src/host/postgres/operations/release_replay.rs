//! Unblocks WAL replay on a standby.
//!
//! PostgreSQL must replay all local WAL before it can promote a standby or start a WAL receiver.

use std::time::Duration;

use pg_replica_protocol::postgres::{PostgresError, ReplayHold};
use tokio::time::sleep;

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::process::client_processes;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session, SessionError, literal};
use crate::postgres::wal::control_file::ControlFile;

use super::ManagedServer;

/// The startup process needs a moment to notice that it can continue.
const RESUME_DELAY: Duration = Duration::from_millis(30);

pub(super) async fn remove_replay_hold(
    server: &ManagedServer,
    hold: Option<ReplayHold>,
) -> Result<(), PostgresError> {
    let Some(hold) = hold else { return Ok(()) };
    let done = match hold {
        ReplayHold::Paused => {
            let was_paused = resume(&*server.session().await?).await?;
            was_paused.then(|| "resumed WAL replay".to_owned())
        }
        ReplayHold::Delayed => {
            server.reloaded(server.change_settings(|it| it.no_apply_delay = true)?).await?;
            Some("disabled recovery_min_apply_delay".to_owned())
        }
        ReplayHold::Query => {
            // Cancelling the query is not enough, because its transaction would keep its snapshot
            // and locks.
            let ended = client_processes::end_all(&server.instance().data).await;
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
    Ok(())
}

/// A standby pauses replay indefinitely if the primary has restarted with a higher value for a
/// parameter such as `max_connections`. Resuming replay makes the standby shut down, and the node
/// then restarts it with the primary's values.
pub(super) async fn restart_if_parameters_too_low(
    instance: &PostgresInstance,
    session: &Session,
) -> Result<(), PostgresError> {
    if !session.row(IS_PAUSED, LOCAL_TIMEOUT).await?.is_true(0) {
        return Ok(());
    }
    for (name, minimum) in ControlFile::read(instance).await?.standby_minimums {
        let is_lower = format!("select current_setting({})::bigint < {minimum}", literal(name));
        if session.row(&is_lower, LOCAL_TIMEOUT).await?.is_true(0) {
            tracing::warn!(
                "restarting the standby with {name} = {minimum} to match the primary, because \
                 replay cannot continue with a lower value. Set it for all members with \
                 `pg_replica config set parameters.{name}={minimum}`"
            );
            resume(session).await?;
            break;
        }
    }
    Ok(())
}

const IS_PAUSED: &str =
    "select case when pg_is_in_recovery() then pg_is_wal_replay_paused() else false end";

/// Resumes replay, and returns whether it had been paused.
async fn resume(session: &Session) -> Result<bool, SessionError> {
    let is_paused = session.row(IS_PAUSED, LOCAL_TIMEOUT).await?.is_true(0);
    if is_paused {
        session.execute("select pg_wal_replay_resume()", LOCAL_TIMEOUT).await?;
    }
    Ok(is_paused)
}
