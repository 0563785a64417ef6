//! The rules that the tests of this crate break, and have to notice. The rules of I12, which the
//! simulator breaks, are in `pg_replica_protocol::rules`.

/// A rule of the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// What a request has committed counts for good, also if the next server is lost as well.
    RememberWhatWasCommitted,
    /// A request is not sent again if the client has a part of its result.
    NeverRepeatResults,
    /// A session goes on only with the settings that it had.
    CompareSettings,
    /// A session that has something which cannot move is closed.
    ClosePinnedSession,
}

#[cfg(test)]
thread_local! {
    pub(super) static BROKEN: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
}

impl Rule {
    #[cfg(test)]
    pub(super) fn holds(self) -> bool {
        BROKEN.get() != Some(self)
    }

    #[cfg(not(test))]
    #[allow(clippy::unused_self, reason = "only tests break a rule")]
    pub(super) const fn holds(self) -> bool {
        true
    }
}
