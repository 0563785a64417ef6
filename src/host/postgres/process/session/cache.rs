//! Keeps one session on the local server open between uses. This saves a login for each operation,
//! and lets the node restore its role after an administrator has disabled it.

use std::ops::Deref;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::postgres::configuration::instance::PostgresInstance;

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
