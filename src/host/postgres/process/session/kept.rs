//! A pool of open sessions on the local server. Even when new logins are failing, the node can use
//! these sessions to restore its roles and to terminate backends that are blocking logins.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_util::task::AbortOnDropHandle;

use crate::postgres::configuration::instance::PostgresInstance;

use super::unfinished_logins::UnfinishedLogins;
use super::{HAS_PRIVILEGES, LOCAL_TIMEOUT, Session, SessionError, connect};

/// The number of idle sessions to keep. Maintenance uses two at a time.
const IDLE: usize = 2;
/// How often to replace closed sessions and look for unfinished logins.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct KeptSessions {
    shared: Arc<Pool>,
    /// The start time and task of the latest renewal.
    renewal: Mutex<Option<(Instant, AbortOnDropHandle<()>)>>,
}

#[derive(Default)]
struct Pool {
    idle: Mutex<Vec<Session>>,
    logins: UnfinishedLogins,
}

/// A session that returns to the pool when dropped. The borrower must not change its settings.
pub(crate) struct LentSession {
    /// `None` only during `drop`.
    session: Option<Session>,
    lender: Arc<Pool>,
}

impl KeptSessions {
    /// Lends a pooled session, or opens a new one if none is available.
    pub(crate) async fn lend(
        &self,
        instance: &PostgresInstance,
    ) -> Result<LentSession, SessionError> {
        let session = Some(self.take(instance).await?);
        Ok(LentSession { session, lender: self.shared.clone() })
    }

    async fn take(&self, instance: &PostgresInstance) -> Result<Session, SessionError> {
        loop {
            let kept = self.shared.idle().pop();
            let Some(session) = kept else { return connect(instance).await };
            match session.row(&format!("select {HAS_PRIVILEGES}"), LOCAL_TIMEOUT).await {
                Ok(row) if row.is_true(0) => return Ok(session),
                Err(why @ SessionError::TimedOut(_)) => return Err(why),
                // A client has locked a catalog in this session's database. A new login falls back
                // to another database.
                Err(SessionError::Refused(code, why))
                    if [SqlState::LOCK_NOT_AVAILABLE, SqlState::OUT_OF_MEMORY].contains(&code) =>
                {
                    let other = connect(instance).await;
                    if other.is_err() {
                        self.shared.keep(session);
                    }
                    return other.map_err(|_| SessionError::Refused(code, why));
                }
                // The session has just been terminated, or has lost its privileges.
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Called after each successful observation. At most once a second, this starts a background
    /// task that terminates unfinished logins and refills the pool.
    pub(crate) fn renew(&self, instance: &PostgresInstance) {
        let mut renewal = self.renewal.lock();
        let is_due = |(began, task): &(Instant, AbortOnDropHandle<()>)| {
            task.is_finished() && began.elapsed() >= RENEW_INTERVAL
        };
        if !renewal.as_ref().is_none_or(is_due) {
            return;
        }
        let shared = self.shared.clone();
        let instance = instance.clone();
        let task = tokio::spawn(async move {
            shared.logins.end_slow_ones(&instance.data).await;
            let missing = IDLE.saturating_sub(shared.idle().len());
            for _ in 0..missing {
                let Ok(session) = connect(&instance).await else { break };
                // Warm the session's catalog cache, so that this query works even while the
                // catalogs are locked.
                let _ = session.execute(&format!("select {HAS_PRIVILEGES}"), LOCAL_TIMEOUT).await;
                shared.keep(session);
            }
        });
        *renewal = Some((Instant::now(), AbortOnDropHandle::new(task)));
    }
}

impl Pool {
    fn idle(&self) -> MutexGuard<'_, Vec<Session>> {
        let mut idle = self.idle.lock();
        idle.retain(Session::is_reusable);
        idle
    }

    fn keep(&self, session: Session) {
        let mut idle = self.idle();
        if idle.len() < IDLE && session.is_reusable() {
            idle.push(session);
        }
    }
}

impl Deref for LentSession {
    type Target = Session;

    fn deref(&self) -> &Session {
        self.session.as_ref().expect("only `drop` takes the session")
    }
}

impl Drop for LentSession {
    fn drop(&mut self) {
        if let Some(session) = self.session.take() {
            self.lender.keep(session);
        }
    }
}
