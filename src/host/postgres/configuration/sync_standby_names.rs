//! Formats and parses `synchronous_standby_names`, and the epoch that is stored with it.

use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::postgres::SyncStandbys;

use super::names::{application_name, parse_application_name};

/// No standby has this name, so every commit waits until the setting changes.
const BLOCK_COMMITS: &str = "ANY 1 (\"pg_replica_nobody\")";

/// The values of `synchronous_standby_names` and `pg_replica.sync_epoch`. The epoch is normally
/// part of each name, but must be stored separately because the list is empty in asynchronous mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SyncStandbyNames {
    pub(crate) names: String,
    pub(crate) epoch: String,
}

impl SyncStandbyNames {
    pub(crate) fn of(sync: &SyncStandbys) -> Self {
        let names: Vec<String> =
            Self::application_names(sync).iter().map(|name| format!("\"{name}\"")).collect();
        let names = if names.is_empty() {
            String::new()
        } else {
            format!("ANY {} ({})", sync.confirmations, names.join(", "))
        };
        Self { names, epoch: sync.epoch.0.to_string() }
    }

    /// Returns a setting that prevents any commit from being acknowledged.
    pub(crate) fn blocking_commits() -> Self {
        Self { names: BLOCK_COMMITS.into(), epoch: String::new() }
    }

    /// Returns the setting to use on a standby. It has no effect until promotion, so we choose the
    /// value most likely to be needed then. That way, the promotion does not have to wait for every
    /// process to reload. The value blocks commits unless the upstream uses asynchronous
    /// replication.
    pub(crate) fn of_standby(upstream_is_async: bool) -> Self {
        if upstream_is_async { Self::default() } else { Self::blocking_commits() }
    }

    pub(crate) fn blocks_commits(&self) -> bool {
        self.names == BLOCK_COMMITS
    }

    /// Whether commits return without waiting for a standby.
    pub(crate) fn is_async(&self) -> bool {
        self.names.is_empty()
    }

    /// Parses the values into a set of synchronous standbys. Returns `None` if they are not in the
    /// expected format.
    pub(crate) fn parse(&self) -> Option<SyncStandbys> {
        if self.is_async() {
            let epoch = Epoch(self.epoch.parse().unwrap_or_default());
            return Some(SyncStandbys { epoch, ..SyncStandbys::default() });
        }
        let (confirmations, list) = self.names.strip_prefix("ANY ")?.split_once(" (")?;
        let confirmations = confirmations.parse().ok()?;
        let mut sync = SyncStandbys { confirmations, ..SyncStandbys::default() };
        for name in list.strip_suffix(')')?.split(", ") {
            let (node, epoch) = parse_application_name(name.trim_matches('"'))?;
            sync.epoch = epoch;
            sync.standbys.insert(node);
        }
        Some(sync)
    }

    /// The `application_name` of each synchronous standby.
    pub(crate) fn application_names(sync: &SyncStandbys) -> Vec<String> {
        if sync.confirmations == 0 {
            return Vec::new();
        }
        sync.standbys.iter().map(|node| application_name(*node, sync.epoch)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pg_replica_protocol::ids::NodeId;

    use super::*;

    #[test]
    fn synchronous_standbys_are_read_back_as_they_were_written() {
        let standbys = BTreeSet::from([NodeId(2), NodeId(13)]);
        let sync = SyncStandbys { epoch: Epoch(7), confirmations: 1, standbys };
        let written = SyncStandbyNames::of(&sync);
        assert_eq!(written.names, "ANY 1 (\"pg_replica_n2_e7\", \"pg_replica_n13_e7\")");
        assert_eq!(written.parse(), Some(sync));
        let no_standbys = SyncStandbys { epoch: Epoch(7), ..SyncStandbys::default() };
        assert_eq!(SyncStandbyNames::of(&no_standbys).parse(), Some(no_standbys));
        assert_eq!(SyncStandbyNames::default().parse(), Some(SyncStandbys::default()));
    }

    #[test]
    fn names_that_the_node_did_not_write_are_not_understood() {
        assert_eq!(SyncStandbyNames::blocking_commits().parse(), None);
        for names in ["*", "FIRST 1 (a)", "ANY 1 (a)"] {
            let names = SyncStandbyNames { names: names.into(), epoch: "1".into() };
            assert_eq!(names.parse(), None, "{names:?}");
        }
    }
}
