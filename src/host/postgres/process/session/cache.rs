//! Keeps one session on the local server open between uses. This saves a login for each operation,
//! and lets the node restore its role after an administrator has disabled it.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use pg_replica_node::event_log;

use crate::postgres::configuration::instance::PostgresInstance;

use super::login::connect_to_private_database;
use super::{Session, SessionError, connect};

#[derive(Clone, Default)]
pub(crate) struct SessionCache(Arc<Mutex<Option<Session>>>);

/// A session that returns to the cache when dropped.
pub(crate) struct CachedSession {
    /// `None` only during `drop`.
    session: Option<Session>,
    cache: SessionCache,
}

impl SessionCache {
    /// Takes the cached session, or logs in if there is none.
    pub(crate) async fn get(
        &self,
        instance: &PostgresInstance,
    ) -> Result<CachedSession, SessionError> {
        let cached = self.0.lock().take().filter(Session::is_reusable);
        let session = match cached {
            Some(session) => session,
            None => connect(instance).await?,
        };
        Ok(CachedSession { session: Some(session), cache: self.clone() })
    }

    /// Moves to the private database if the cached session has been blocked by a lock.
    pub(crate) async fn replace_if_blocked(&self, instance: &PostgresInstance) {
        let should_move = |session: &Session| {
            session.was_blocked.load(Ordering::Relaxed) && session.database != event_log::DATABASE
        };
        let is_blocked = self.0.lock().as_ref().is_some_and(should_move);
        if is_blocked {
            self.move_to_private_database(instance).await;
        }
    }

    /// Replaces the cached session with one in the event log database. Ordinary roles cannot
    /// connect to that database, so they cannot lock its catalogs. If the login fails, for example
    /// because a shared catalog is locked, the old session is kept.
    pub(crate) async fn move_to_private_database(&self, instance: &PostgresInstance) {
        if let Ok(session) = connect_to_private_database(instance).await {
            *self.0.lock() = Some(session);
        }
    }

    pub(crate) fn close(&self) {
        *self.0.lock() = None;
    }
}

impl Deref for CachedSession {
    type Target = Session;

    fn deref(&self) -> &Session {
        self.session.as_ref().expect("only `drop` takes the session")
    }
}

impl Drop for CachedSession {
    fn drop(&mut self) {
        if let Some(session) = self.session.take().filter(Session::is_reusable) {
            *self.cache.0.lock() = Some(session);
        }
    }
}
