//! Polls each member for its view of the cluster during a run. The requests are sent from inside
//! the member's namespace. Also tracks which standbys are streaming from the primary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use harness::lab::host_address;
use pg_replica_protocol::ids::{Lsn, NodeId};
use sim::nemesis::FaultInjector;
use tokio::time::{sleep, timeout};

use super::sql::{PostgresSession, parse_lsn};
use super::{POLL_INTERVAL, World};
use crate::cluster_under_test::{ClusterView, WrappedProgram};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A view that is older than this says nothing about the present.
const VIEW_VALID_FOR: Duration = Duration::from_secs(2);
/// A server whose last commit is older than this does not acknowledge writes now.
const ACK_VALID_FOR: Duration = Duration::from_millis(800);

/// The latest observations.
#[derive(Debug, Default)]
pub(crate) struct MonitorState {
    views: BTreeMap<NodeId, (Duration, ClusterView)>,
    replication: Option<(Duration, Replication)>,
    stopped: bool,
    side_writers_paused: bool,
}

/// The end of a server's WAL, and how far each standby that streams from it has replayed it.
#[derive(Clone, Debug)]
struct Replication {
    server: NodeId,
    end_lsn: Lsn,
    replay_lsn: BTreeMap<NodeId, Lsn>,
}

/// The LSN up to which all standbys have to replay: the end of the primary's WAL when it was first
/// asked. A new primary gets a new target.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplayTarget(Option<(NodeId, Lsn)>);

impl ReplayTarget {
    fn with(&mut self, replication: &Replication) -> Lsn {
        self.0.take_if(|(primary, _)| *primary != replication.server);
        self.0.get_or_insert((replication.server, replication.end_lsn)).1
    }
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

    pub(crate) fn pause_side_writers(&self, paused: bool) {
        self.monitor.lock().side_writers_paused = paused;
    }

    pub(super) fn are_side_writers_paused(&self) -> bool {
        self.monitor.lock().side_writers_paused
    }

    /// Longer in a large cluster, where answering the polls would otherwise saturate the CPU.
    fn monitor_interval(&self) -> Duration {
        POLL_INTERVAL * if self.plan.cluster.nodes > 7 { 8 } else { 1 }
    }

    /// Asks a member for its view of the cluster again and again.
    pub(crate) async fn poll_member(self: Arc<Self>, node: NodeId) {
        loop {
            sleep(self.monitor_interval()).await;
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
            sleep(self.monitor_interval()).await;
            let last = kept.take();
            let Some(primary) = self.primary().filter(|_| !self.is_monitoring_stopped()) else {
                continue;
            };
            let asking = async {
                let session = match last {
                    Some((server, session)) if server == primary => session,
                    Some(_) | None => self.superuser_session(primary).await?,
                };
                let mut replication = self.query_replication(primary, &session).await?;
                self.add_relayed(&mut replication).await;
                Ok::<_, String>((replication, session))
            };
            if let Ok(Ok((replication, session))) = timeout(ANSWER_TIMEOUT, asking).await {
                kept = Some((primary, session));
                self.monitor.lock().replication = Some((self.now(), replication));
            }
        }
    }

    /// Asks the standbys of a zone for members that stream from them.
    async fn add_relayed(&self, replication: &mut Replication) {
        let (primary, direct) = (replication.server, replication.replay_lsn.clone());
        let is_missing = |node: &NodeId| !direct.contains_key(node) && *node != primary;
        let cluster = &self.plan.cluster;
        let zones = cluster.zones.iter().filter(|_| !cluster.no_vote.is_empty());
        for zone in zones.filter(|zone| zone.iter().any(is_missing)) {
            for relay in zone {
                if direct.contains_key(relay)
                    && let Ok(session) = self.superuser_session(*relay).await
                    && let Ok(relayed) = self.query_replication(*relay, &session).await
                {
                    replication.replay_lsn.extend(relayed.replay_lsn);
                }
            }
        }
    }

    async fn query_replication(
        &self,
        server: NodeId,
        session: &PostgresSession,
    ) -> Result<Replication, String> {
        let query = "select case when pg_is_in_recovery() then pg_last_wal_replay_lsn() \
             else pg_current_wal_lsn() end, host(client_addr), replay_lsn \
             from (select) as one left join pg_stat_replication \
             on state = 'streaming' and replay_lsn is not null";
        let rows = session.text_rows(query).await?;
        let end_lsn = rows.first().and_then(|row| parse_lsn(row.first()?));
        let end_lsn = end_lsn.ok_or("the server did not return its WAL position")?;
        let hosts = self.hosts();
        let replay_lsn = rows.iter().filter_map(|row| {
            let [_, host, replayed] = &row[..] else { return None };
            let node = hosts.iter().find(|node| host_address(**node).to_string() == *host)?;
            Some((*node, parse_lsn(replayed)?))
        });
        Ok(Replication { server, end_lsn, replay_lsn: replay_lsn.collect() })
    }

    /// The views that say something about the present, with their times.
    fn recent_views(&self) -> impl Iterator<Item = (Duration, ClusterView)> {
        let (now, views) = (self.now(), self.monitor.lock().views.clone());
        views.into_values().filter(move |(at, _)| *at + VIEW_VALID_FOR > now)
    }

    /// The most recent view, of the latest epoch. Without any, the default.
    pub(crate) fn view(&self) -> ClusterView {
        let views = self.recent_views();
        let best = views.max_by_key(|(at, view)| (view.epoch, !view.raft_leader_unreachable, *at));
        best.unwrap_or_default().1
    }

    /// The server that acknowledged the latest commit, to a client or a side writer.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        let evidence = self.evidence.lock();
        let newest = evidence.acks.iter().rev().take(64).max_by_key(|ack| (ack.timeline, ack.at));
        newest.map(|ack| ack.server).or_else(|| self.view().primary)
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        let leaders = self.recent_views().filter_map(|(at, view)| Some((view.leader?, at)));
        leaders.max_by_key(|((term, _), at)| (*term, *at)).map(|((_, leader), _)| leader)
    }

    /// The members that were last reported, and whether each keeps data.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, bool> {
        let monitor = self.monitor.lock();
        let newest = monitor.views.values().max_by_key(|(at, view)| (view.epoch, *at));
        newest.map(|(_, view)| view.members.clone()).unwrap_or_default()
    }

    /// Those of them that keep data.
    pub(crate) fn data_members(&self) -> Vec<NodeId> {
        self.members().into_iter().filter_map(|(node, data)| data.then_some(node)).collect()
    }

    /// Why the cluster has not recovered yet. It has once one server acknowledges writes, all
    /// others stream from it and have replayed the WAL that existed when this was first asked, and
    /// the Raft leader is another member.
    pub(crate) fn recovery_blocker(&self, target: &mut ReplayTarget) -> Option<String> {
        let now = self.now();
        let Some(primary) = self.primary() else {
            return Some("no server acknowledges writes".into());
        };
        let acknowledges = self.evidence.lock().acks.iter().rev().take(256).any(|ack| {
            ack.server == primary && !ack.is_for_client() && ack.at + ACK_VALID_FOR > now
        });
        if !acknowledges {
            return Some(format!("{primary} acknowledges no writes"));
        }
        let replication = self.monitor.lock().replication.clone();
        let recent =
            replication.filter(|(at, it)| it.server == primary && *at + VIEW_VALID_FOR > now);
        let Some((_, replication)) = recent else {
            return Some(format!("{primary} does not answer queries about its standbys"));
        };
        let (target, mut others) = (target.with(&replication), self.data_members());
        others.retain(|node| *node != primary);
        for node in &others {
            let Some(lsn) = replication.replay_lsn.get(node) else {
                return Some(format!("{node} does not stream from {primary}"));
            };
            if *lsn < target {
                return Some(format!("{node} has replayed WAL up to {lsn} instead of {target}"));
            }
        }
        let view = self.view();
        if view.is_switching {
            return Some("a switchover is scheduled or in progress".into());
        }
        if view.is_missing_sync_standby {
            return Some("not all standbys that should confirm commits do so".into());
        }
        (!others.is_empty() && !view.has_one_voter && self.leader() == Some(primary))
            .then(|| format!("{primary} is both the primary and the Raft leader"))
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
        for node in self.data_members() {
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
        let session = self.superuser_session(node).await?;
        for (name, wanted) in agreed {
            let actual = session.value(&format!("show {name}")).await?;
            // The node raises this one to what five members need.
            let is_raised = name == "max_wal_senders"
                && actual == "30"
                && wanted.parse().is_ok_and(|it: u32| it < 30);
            if actual != *wanted && !is_raised {
                return Err(format!("{name} is {actual} instead of {wanted}"));
            }
        }
        Ok(())
    }

    /// The numbers of rewinds and of base backups on all hosts, beyond those `before`.
    pub(crate) fn repairs_since(&self, before: (u64, u64)) -> (u64, u64) {
        let count = |program| -> u64 {
            let hosts = self.all_hosts().into_iter();
            hosts.map(|node| self.cluster.programs(node).successes(program)).sum()
        };
        (count(WrappedProgram::Rewind) - before.0, count(WrappedProgram::BaseBackup) - before.1)
    }
}
