//! Monitors all members during a run: each member's own view of the cluster, asked from within its
//! namespace, and the standbys that stream from the primary.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pg_replica_protocol::ids::{Lsn, NodeId, Timeline};
use sim::env::endpoint::Endpoint;
use sim::nemesis::FaultInjector;
use sim::record::facts::Row;
use tokio::time::{sleep, timeout};

use super::World;
use super::clients::SIDE_WRITERS;
use super::sql::{PostgresSession, parse_lsn};
use crate::cluster_under_test::{ClusterView, ProgramCounts, Programs};
use crate::lab::address;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A view that is older than this says nothing about the present.
const VIEW_VALID_FOR: Duration = Duration::from_secs(2);
/// A server whose last commit is older than this does not acknowledge writes now.
const ACK_VALID_FOR: Duration = Duration::from_millis(800);

/// The latest observations.
#[derive(Debug, Default)]
pub(crate) struct MonitorState {
    views: BTreeMap<NodeId, (Duration, ClusterView)>,
    replication: Option<ReplicationStatus>,
    /// Monitoring has ended.
    stopped: bool,
    /// The cluster has recovered from all faults.
    pub(crate) recovered: bool,
}

/// The standbys that stream from a primary, and their replay LSNs.
#[derive(Clone, Debug)]
struct ReplicationStatus {
    at: Duration,
    primary: NodeId,
    positions: ReplayPositions,
}

/// The end of a primary's WAL, and how far each standby has replayed it.
#[derive(Clone, Debug)]
struct ReplayPositions {
    end_lsn: Lsn,
    replay_lsn: BTreeMap<NodeId, Lsn>,
}

/// The LSN up to which all standbys have to replay: the end of the primary's WAL when it was first
/// asked. A new primary gets a new target.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplayTarget(Option<(NodeId, Lsn)>);

impl ReplayTarget {
    fn with(&mut self, replication: &ReplicationStatus) -> Lsn {
        let of_another = self.0.is_none_or(|(primary, _)| primary != replication.primary);
        if of_another {
            self.0 = Some((replication.primary, replication.positions.end_lsn));
        }
        self.0.map_or(replication.positions.end_lsn, |(_, end_lsn)| end_lsn)
    }
}

/// The final primary, with all its rows.
#[derive(Clone, Debug)]
pub(crate) struct FinalRows {
    pub(crate) node: NodeId,
    pub(crate) rows: Vec<(Row, Timeline)>,
    /// The cluster's history in the event log.
    pub(crate) events: Vec<Row>,
}

impl World {
    /// Ends all monitoring queries and side writes, so that only the cluster's own work is
    /// measured.
    pub(crate) fn stop_monitoring(&self) {
        self.monitor.lock().stopped = true;
    }

    pub(crate) fn is_monitoring_stopped(&self) -> bool {
        self.monitor.lock().stopped
    }

    /// Asks a member for its view of the cluster again and again.
    pub(crate) async fn poll_member(self: Arc<Self>, node: NodeId) {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.is_monitoring_stopped() {
                continue;
            }
            let asked_at = self.now();
            if let Some(view) = self.cluster.view(node).await {
                let now = self.now();
                if let Some(leader) = view.leader {
                    // If the host dies before it answers, the answer is about the time before that.
                    self.evidence.lock().note_leader(asked_at, node, leader);
                }
                self.monitor.lock().views.insert(node, (now, view));
            }
        }
    }

    /// Asks the primary which standbys stream from it, again and again.
    pub(crate) async fn poll_replication(self: Arc<Self>) {
        let mut kept = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let last = kept.take();
            let Some(primary) = self.primary().filter(|_| !self.is_monitoring_stopped()) else {
                continue;
            };
            let asking = async {
                let session = match last {
                    Some((server, session)) if server == primary => session,
                    Some(_) | None => self.superuser_session(primary).await?,
                };
                let mut positions = self.query_replication(&session).await?;
                self.add_relayed(&mut positions).await;
                Ok::<_, String>((positions, session))
            };
            let Ok(Ok((positions, session))) = timeout(ANSWER_TIMEOUT, asking).await else {
                continue;
            };
            kept = Some((primary, session));
            let at = self.now();
            self.monitor.lock().replication = Some(ReplicationStatus { at, primary, positions });
        }
    }

    /// Asks the standbys of a zone for members that stream from them.
    async fn add_relayed(&self, positions: &mut ReplayPositions) {
        let direct: BTreeSet<NodeId> = positions.replay_lsn.keys().copied().collect();
        let primary = self.primary();
        let is_missing = |node: &NodeId| !direct.contains(node) && Some(*node) != primary;
        let cluster = &self.plan.cluster;
        let zones = cluster.zones.iter().filter(|_| !cluster.no_vote.is_empty());
        for zone in zones.filter(|zone| zone.iter().any(is_missing)) {
            for relay in zone.intersection(&direct) {
                if let Ok(session) = self.superuser_session(*relay).await
                    && let Ok(relayed) = self.query_replication(&session).await
                {
                    positions.replay_lsn.extend(relayed.replay_lsn);
                }
            }
        }
    }

    async fn query_replication(
        &self,
        session: &PostgresSession,
    ) -> Result<ReplayPositions, String> {
        let question = "select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() \
             else pg_current_wal_lsn() end, host(client_addr), replay_lsn \
             from (select) as one left join pg_stat_replication \
             on state = 'streaming' and replay_lsn is not null";
        let rows = session.ask(question).await?;
        let end_lsn = rows.first().and_then(|row| parse_lsn(row.first()?.as_deref()?));
        let end_lsn = end_lsn.ok_or("the server did not return its WAL position")?;
        let hosts = self.hosts();
        let replay_lsn = rows.into_iter().filter_map(|row| {
            let mut columns = row.into_iter().skip(1).flatten();
            let (host, replayed) = (columns.next()?, columns.next()?);
            let has_address = |node: &&NodeId| address(Endpoint::Host(**node)).to_string() == host;
            Some((*hosts.iter().find(has_address)?, parse_lsn(&replayed)?))
        });
        Ok(ReplayPositions { end_lsn, replay_lsn: replay_lsn.collect() })
    }

    /// The most recent view, of the latest epoch.
    fn view(&self) -> Option<ClusterView> {
        let now = self.now();
        let monitor = self.monitor.lock();
        let recent = monitor.views.values().filter(|(at, _)| *at + VIEW_VALID_FOR > now);
        let rank = |(at, view): &&(Duration, ClusterView)| {
            (view.epoch, !view.raft_leader_unreachable, *at)
        };
        recent.max_by_key(rank).map(|(_, view)| view.clone())
    }

    /// The primary according to the members.
    pub(crate) fn reported_primary(&self) -> Option<NodeId> {
        self.view()?.primary
    }

    /// The server that acknowledged the latest commit, to a client or a side writer.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        let evidence = self.evidence.lock();
        let newest_ack =
            evidence.acks.iter().rev().take(64).max_by_key(|ack| (ack.timeline, ack.at));
        let newest_ack = newest_ack.map(|ack| ack.server);
        drop(evidence);
        newest_ack.or_else(|| self.reported_primary())
    }

    /// The Raft leader.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let now = self.now();
        let monitor = self.monitor.lock();
        let recent = monitor.views.values().filter(|(at, _)| *at + VIEW_VALID_FOR > now);
        let leader =
            recent.filter_map(|(at, view)| view.leader.map(|(term, who)| (term, *at, who)));
        leader.max_by_key(|(term, at, _)| (*term, *at)).map(|(_, _, who)| who)
    }

    /// The members that were last reported, and whether each keeps data.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, bool> {
        let monitor = self.monitor.lock();
        let newest = monitor.views.values().max_by_key(|(at, view)| (view.epoch, *at));
        newest.map(|(_, view)| view.members.clone()).unwrap_or_default()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.view().is_some_and(|view| view.paused)
    }

    /// Why the cluster has not recovered yet. It has once one server acknowledges writes, all
    /// others stream from it and have replayed the WAL that existed when this was first asked, and
    /// the Raft leader is another member.
    pub(crate) fn recovery_obstacle(&self, target: &mut ReplayTarget) -> Option<String> {
        let now = self.now();
        let Some(primary) = self.primary() else {
            return Some("no server acknowledges writes".into());
        };
        let evidence = self.evidence.lock();
        let recent_ack = evidence.acks.iter().rev().take(256).find(|ack| {
            ack.server == primary && ack.row.client >= SIDE_WRITERS && ack.at + ACK_VALID_FOR > now
        });
        if recent_ack.is_none() {
            return Some(format!("{primary} acknowledges no writes"));
        }
        drop(evidence);
        let others: Vec<NodeId> = self
            .members()
            .into_iter()
            .filter(|(_, data)| *data)
            .map(|(n, _)| n)
            .filter(|n| *n != primary)
            .collect();
        let monitor = self.monitor.lock();
        let replication = monitor
            .replication
            .clone()
            .filter(|s| s.primary == primary && s.at + VIEW_VALID_FOR > now);
        drop(monitor);
        let Some(replication) = replication else {
            return Some(format!("{primary} does not answer queries about its standbys"));
        };
        let target = target.with(&replication);
        for node in &others {
            match replication.positions.replay_lsn.get(node) {
                None => return Some(format!("{node} does not stream from {primary}")),
                Some(replayed) if *replayed < target => {
                    return Some(format!(
                        "{node} has replayed WAL up to {replayed} instead of {target}"
                    ));
                }
                Some(_) => {}
            }
        }
        if self.view().is_some_and(|view| view.is_switching) {
            return Some("a switchover is scheduled or in progress".into());
        }
        if self.view().is_some_and(|view| !view.sync_standbys_complete) {
            return Some("not all standbys that should confirm commits do so".into());
        }
        let has_one_voter = self.view().is_some_and(|view| view.has_one_voter);
        if !others.is_empty() && !has_one_voter && self.leader() == Some(primary) {
            return Some(format!("{primary} is both the primary and the Raft leader"));
        }
        None
    }

    /// Which server has other parameters than the members agreed on.
    pub(crate) async fn parameter_mismatch(&self) -> Option<String> {
        // No other member has applied more of the Raft log than the leader.
        let Some(leader) = self.leader().or_else(|| self.primary()) else {
            return Some("there is no Raft leader".into());
        };
        let world = self.shared();
        let answer =
            self.lab.client_namespace.spawn(async move { world.cluster.parameters(leader).await });
        let Ok(Some(agreed)) = answer.await else {
            return Some(format!("{leader} does not return the cluster's parameters"));
        };
        if agreed.is_empty() {
            return None;
        }
        for (node, _) in self.members().into_iter().filter(|(_, data)| *data) {
            let answer = timeout(ANSWER_TIMEOUT, self.compare_parameters(node, &agreed)).await;
            let compared = answer.unwrap_or_else(|_| Err("no answer".into()));
            if let Err(why) = compared {
                return Some(format!("{node} does not use the cluster's parameters: {why}"));
            }
        }
        None
    }

    /// Compares the values as the server shows them.
    async fn compare_parameters(
        &self,
        node: NodeId,
        agreed: &BTreeMap<String, String>,
    ) -> Result<(), String> {
        let socket = self.cluster.socket(node);
        let session =
            PostgresSession::at(&socket, &self.cluster.setup().superuser, "postgres").await?;
        for (name, wanted) in agreed {
            let rows = session.ask(&format!("show {name}")).await?;
            let actual = rows.first().and_then(|row| row.first()?.as_deref());
            if actual != Some(wanted.as_str()) {
                return Err(format!("{name} is {actual:?} instead of {wanted}"));
            }
        }
        Ok(())
    }

    /// The number of rewinds and base backups on all hosts.
    pub(crate) fn program_counts(&self) -> ProgramCounts {
        let hosts = self.all_hosts().into_iter();
        hosts.fold(ProgramCounts::default(), |sum, node| {
            let counts = Programs::of(&self.cluster.folder(node)).counts();
            ProgramCounts {
                rewinds: sum.rewinds + counts.rewinds,
                base_backups: sum.base_backups + counts.base_backups,
            }
        })
    }

    /// Counts the rows of the final primary.
    pub(crate) async fn final_rows(&self) -> Option<FinalRows> {
        if !self.monitor.lock().recovered {
            return None;
        }
        let node = self.primary()?;
        match self.rows_of(node).await {
            Ok(rows) => Some(FinalRows { node, rows, events: self.events_of(node).await }),
            Err(why) => {
                self.laboratory_error(&format!("cannot count the rows: {why}"));
                None
            }
        }
    }
}
