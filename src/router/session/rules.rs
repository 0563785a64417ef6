//! The rules on which the router's promise rests. The tests break each one, and have to notice it.

/// A rule of the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// A request that a server may have run is sent again only after the question what it has
    /// committed.
    AskWhatWasCommitted,
    /// The answer counts for good, also if the next server is lost as well.
    RememberWhatWasCommitted,
    /// The router asks only after a restart or a failover, when the old session has ended.
    RequireAnotherStart,
    /// The rest of a lost transaction fails, also its `COMMIT`.
    FailLostTransaction,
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
