//! The session's safety rules. The tests in this crate disable them one at a time and check that
//! each violation is detected. The simulator tests the rules for invariant I12 in the same way.
//! Those rules are defined in `pg_replica_protocol::rules`.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Once a request is known to have committed, the router remembers this even if the new server
    /// also fails.
    RememberWhatWasCommitted,
    /// A request is never resent once the client has received part of its result.
    NeverRepeatResults,
    /// A session resumes only if its settings were restored exactly.
    CompareSettings,
    /// A pinned session is closed when its server is lost.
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
    #[allow(clippy::unused_self, reason = "rules can only be disabled in tests")]
    pub(super) const fn holds(self) -> bool {
        true
    }
}
