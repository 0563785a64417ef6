//! Decides whether an unconfigured container bootstraps a new cluster or joins a running one.
//!
//! An empty volume may belong to a new cluster, or may be the replacement for a lost volume. The
//! container probes the other hosts to find out which case applies. An unreachable host is never
//! assumed to be empty. Suppose that db1 and db2 lose their volumes while db3 is down, so that db3
//! has the only remaining copy of the data. If db1 now bootstrapped a new cluster, its empty
//! database would supersede that copy.
//!
//! While waiting, the container responds to probes with the state of its own volume. Both sides
//! authenticate with certificates derived from the cluster secret.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::bail;
use axum::Router;
use axum::http::StatusCode;
use futures_util::future::join_all;
use pg_replica_node::api::{MemberStatus, Status};
use pg_replica_node::certificate_authority::SharedSecret;
use pg_replica_node::http::{self, HttpRequest};
use pg_replica_node::net::Certificates;
use pg_replica_node::sockets::Tcp;
use pg_replica_protocol::certificate_names::{admin_name, member_name};
use pg_replica_protocol::health::Platform;
use pg_replica_protocol::ids::NodeId;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

use crate::config::{API_PORT, MemberConfig};
use crate::error::start_runtime;
use crate::replacement::{host_before, is_alive};

use super::become_member::{CLUSTER, connector};
use super::hosts::{Hosts, OwnHosts};
use super::{CliError, LocalServer, database, failed, log, platform};

const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const IF_CLUSTER_IS_GONE: &str = "see docs/on-call/majority-lost.md";

/// How a container becomes a member.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FirstStart {
    /// Bootstrap a new cluster from this container's database. The database is created first if
    /// necessary.
    FirstPrimary,
    /// Become an initial member of a new cluster, and take a base backup from the first primary.
    Standby,
    /// Join the running cluster under this number, replacing any previous member on this host. The
    /// map contains the trusted members. All of them are listed in `CLUSTER_MEMBERS`.
    Joins(u64, BTreeMap<NodeId, MemberConfig>),
}

/// What a volume holds. The numbers are system identifiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Volume {
    Empty,
    /// The database of a standalone server, or of a primary with `HA_MODE=native`.
    Primary(u64),
    /// The database of a replica with `HA_MODE=native`.
    Replica(u64),
    /// A cluster member's database.
    OfCluster,
}

/// Another container's response to `GET /status`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum ProbeResponse {
    Node(Box<Status>),
    Waiting { volume: Volume },
}

impl Volume {
    pub(super) fn of(server: &LocalServer) -> Result<Self, CliError> {
        if database::is_missing(server) {
            return Ok(Self::Empty);
        }
        if server.data.join("pg_replica.timelines").exists() {
            return Ok(Self::OfCluster);
        }
        // The control file begins with the system identifier.
        let file = server.data.join("global/pg_control");
        let mut first = [0; 8];
        let read = File::open(&file).and_then(|mut file| file.read_exact(&mut first));
        read.map_err(failed(&format!("could not read {}", file.display())))?;
        // An interrupted first start may have left the first primary configured as a standby.
        let is_replica = database::is_standby(server) && !database::belongs_to_cluster(server);
        let system_id = u64::from_ne_bytes(first);
        Ok(if is_replica { Self::Replica(system_id) } else { Self::Primary(system_id) })
    }
}

/// Fetches the status from the Raft leader. Returns `None` if no leader responds.
pub(super) async fn ask_leader(
    hosts: impl Iterator<Item = &str>,
    tls: &TlsConnector,
) -> Option<Status> {
    status_of_leader(&probe(hosts, tls).await).cloned()
}

/// The members of a new cluster, numbered in the order of the list.
pub(super) fn initial_members(hosts: &Hosts) -> Result<BTreeMap<NodeId, MemberConfig>, CliError> {
    let member = |(host, number): (&String, u64)| Ok((NodeId(number), hosts.member(host)?));
    let members: anyhow::Result<_> = hosts.all.iter().zip(1..).map(member).collect();
    members.map_err(|why| {
        CliError::usage(format!("CLUSTER_MEMBERS: {why}; list only host names or IP addresses"))
    })
}

/// Picks an unused member number. Each host draws from a separate sequence. For example, the second
/// of three hosts uses 2, 5, 8 and so on. Containers that join concurrently therefore never pick
/// the same number.
fn next_number(hosts: &OwnHosts, status: &Status) -> u64 {
    let step = hosts.all.len() as u64;
    hosts.position + status.next_number.saturating_sub(hosts.position).next_multiple_of(step)
}

/// Probes the other containers until it is clear how this container should start. There is no
/// timeout. Also returns the restore that the others have recorded, if any.
pub(super) fn discover(
    hosts: &OwnHosts,
    own: Volume,
    secret: &SharedSecret,
) -> Result<(FirstStart, Option<String>), CliError> {
    let as_server = issue(secret, &member_name(NodeId(hosts.position), CLUSTER))?;
    let tls = connector(&admin_certificates(secret)?)?;
    start_runtime(Builder::new_current_thread())?.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, API_PORT)).await;
        let listener = listener.map_err(failed(&format!("could not listen on port {API_PORT}")))?;
        let response = serde_json::to_string(&ProbeResponse::Waiting { volume: own });
        let response =
            (StatusCode::SERVICE_UNAVAILABLE, response.expect("the enum is serializable"));
        let router = Router::new().fallback(async move || response);
        // Dropping the runtime stops this server and frees the port for the node.
        drop(tokio::spawn(http::serve::<Tcp>(listener, router, Some(as_server))));
        let mut last_logged = String::new();
        loop {
            let responses = probe(hosts.others(), &tls).await;
            let origin = statuses(&responses).find_map(|status| status.restored_from.clone());
            match decide(hosts, own, &responses) {
                Ok(start) => return Ok((start, origin)),
                Err(why) if why.to_string() == last_logged => {}
                Err(why) => {
                    log(&format!("waiting: {why}"));
                    last_logged = why.to_string();
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    })
}

/// Issues the admin certificate that a container uses before it has become a member.
pub(super) fn admin_certificates(secret: &SharedSecret) -> Result<Certificates, CliError> {
    issue(secret, &admin_name(CLUSTER))
}

fn issue(secret: &SharedSecret, name: &str) -> Result<Certificates, CliError> {
    secret.issue(CLUSTER, name, &[]).map_err(|why| CliError::failed(why.to_string()))
}

/// Probes the hosts concurrently. The result is `None` for each host that does not respond.
async fn probe(
    hosts: impl Iterator<Item = &str>,
    tls: &TlsConnector,
) -> Vec<Option<ProbeResponse>> {
    let probe = async |host: &str| {
        let request = HttpRequest::get("/status");
        let response =
            request.send(&format!("{host}:{API_PORT}"), Some(tls), TIMEOUT).await.ok()?;
        serde_json::from_slice(&response.body).ok()
    };
    join_all(hosts.map(probe)).await
}

/// Decides how to start. If it is too early to tell, the error explains what the container is
/// waiting for.
fn decide(
    hosts: &OwnHosts,
    own: Volume,
    responses: &[Option<ProbeResponse>],
) -> anyhow::Result<FirstStart> {
    if let Some(status) = status_of_leader(responses).filter(|status| status.epoch > 0) {
        return join(hosts, status);
    }
    let others = || hosts.others().zip(responses);
    let is_member =
        |it: &Option<_>| matches!(it, Some(ProbeResponse::Node(node)) if node.epoch > 0);
    if let Some((host, _)) = others().find(|(_, response)| is_member(response)) {
        bail!(
            "{host} belongs to a cluster whose Raft leader is not responding; start the other \
             members with their existing volumes, or {IF_CLUSTER_IS_GONE}"
        );
    }
    if own == Volume::OfCluster {
        bail!(
            "this volume contains a cluster's database, but no other member is responding; start \
             the other members, or {IF_CLUSTER_IS_GONE}"
        );
    }
    if hosts.position > 1 {
        return match responses.first() {
            Some(Some(ProbeResponse::Node(first))) if is_first(first) => Ok(FirstStart::Standby),
            _ => bail!(
                "{} has not bootstrapped the cluster yet, or has a different CLUSTER_SECRET; check \
                 its log",
                hosts.all[0]
            ),
        };
    }
    for (host, response) in others() {
        let Some(response) = response else {
            bail!(
                "{host} is not responding on port {API_PORT} and may hold existing data; a new \
                 cluster is created only when every host in CLUSTER_MEMBERS is running with the \
                 same CLUSTER_SECRET"
            );
        };
        match (response, own) {
            (ProbeResponse::Waiting { volume: Volume::Empty }, _) => {}
            (ProbeResponse::Waiting { volume: Volume::Replica(of) }, Volume::Primary(id))
                if *of == id => {}
            (ProbeResponse::Waiting { volume: Volume::Primary(_) | Volume::Replica(_) }, _) => {
                bail!(
                    "{host} has a database that would be overwritten by a new cluster; list the \
                     current primary first in CLUSTER_MEMBERS, or empty the volume on {host}"
                );
            }
            (ProbeResponse::Waiting { volume: Volume::OfCluster } | ProbeResponse::Node(_), _) => {
                bail!(
                    "{host} belongs to an earlier cluster and may have the only copy of its data; \
                     empty the volume on {host} if you do not need that data, or \
                     {IF_CLUSTER_IS_GONE}"
                );
            }
        }
    }
    Ok(FirstStart::FirstPrimary)
}

fn statuses(responses: &[Option<ProbeResponse>]) -> impl Iterator<Item = &Status> {
    responses.iter().flatten().filter_map(|response| match response {
        ProbeResponse::Node(status) => Some(&**status),
        ProbeResponse::Waiting { .. } => None,
    })
}

/// Only the Raft leader's status is guaranteed to reflect every member number used so far. A leader
/// that has lost its majority may have been deposed without knowing it.
fn status_of_leader(responses: &[Option<ProbeResponse>]) -> Option<&Status> {
    let leaders = statuses(responses).filter(|it| it.raft_leader.as_ref() == Some(&it.member));
    leaders.filter(|it| it.raft_leader_unreachable.is_none()).max_by_key(|it| it.raft_term)
}

/// Whether this status came from member 1. Members have no names until the cluster is bootstrapped.
fn is_first(status: &Status) -> bool {
    status.member == status.member("n1").map_or("n1", |member| &member.member)
}

fn join(hosts: &OwnHosts, status: &Status) -> anyhow::Result<FirstStart> {
    let is_at = |member: &MemberStatus, host: &str| host_before(member).eq_ignore_ascii_case(host);
    let own: Vec<_> = status.members.iter().filter(|it| is_at(it, hosts.own())).collect();
    if let Some(alive) = own.iter().find(|member| is_alive(member)) {
        bail!("another container is running as {} at {}", alive.member, alive.address);
    }
    // Without this check, a misspelled host name would add a member instead of replacing one. The
    // Helm chart generates its list, and may trade a server for a witness in one step.
    let may_be_misspelled = own.is_empty() && platform() != Platform::Kubernetes;
    let is_listed = |member: &&MemberStatus| hosts.all.iter().any(|host| is_at(member, host));
    if let Some(other) = status.members.iter().find(|it| may_be_misspelled && !is_listed(it)) {
        bail!(
            "the running cluster has no member at {}; before this host can be added, \
             CLUSTER_MEMBERS must also list {}",
            hosts.own(),
            host_before(other)
        );
    }
    let present = hosts.others().filter_map(|host| {
        let member = status.members.iter().rfind(|it| is_at(it, host))?;
        Some((member.number, hosts.member(host).ok()?))
    });
    Ok(FirstStart::Joins(next_number(hosts, status), present.collect()))
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::super::environment::Environment;
    use super::Volume::{Empty, OfCluster, Primary, Replica};
    use super::*;

    fn hosts(position: u64, count: u64) -> OwnHosts {
        let all = (1..=count).map(|number| format!("db{number}")).join(",");
        let hosts = Hosts::read(&Environment::with(&[("CLUSTER_MEMBERS", &all)])).unwrap();
        OwnHosts { hosts, position }
    }

    fn waiting(volume: Volume) -> Option<ProbeResponse> {
        let text = serde_json::to_string(&ProbeResponse::Waiting { volume }).unwrap();
        Some(serde_json::from_str(&text).unwrap())
    }

    /// A response from member `number` of a five-member cluster in which only n1 is alive.
    fn node(
        number: u64,
        epoch: u64,
        leader: Option<u64>,
        next_number: u64,
    ) -> Option<ProbeResponse> {
        let member = |number: u64| MemberStatus {
            member: format!("n{number}"),
            address: format!("db{number}:7400"),
            number: NodeId(number),
            report_age_ms: (number == 1).then_some(100),
            ..MemberStatus::default()
        };
        Some(ProbeResponse::Node(Box::new(Status {
            member: format!("n{number}"),
            raft_leader: leader.map(|leader| format!("n{leader}")),
            members: (1..=5).map(member).collect(),
            epoch,
            next_number,
            ..Status::default()
        })))
    }

    #[test]
    fn bootstrap_waits_until_every_host_confirms_that_it_has_no_conflicting_data() {
        let first = |own, third| decide(&hosts(1, 3), own, &[waiting(Empty), third]);
        for (own, third) in [(Empty, Empty), (Primary(7), Empty), (Primary(7), Replica(7))] {
            assert_eq!(first(own, waiting(third)).unwrap(), FirstStart::FirstPrimary);
        }
        for (own, third, why) in [
            (Empty, None, "db3 is not responding"),
            (Primary(7), None, "db3 is not responding"),
            (Empty, waiting(Replica(7)), "db3 has a database"),
            (Primary(7), waiting(Replica(8)), "db3 has a database"),
            (Primary(7), waiting(Primary(7)), "db3 has a database"),
            (Empty, waiting(OfCluster), "db3 belongs to an earlier cluster"),
            (Empty, node(3, 0, None, 1), "db3 belongs to an earlier cluster"),
            (Empty, node(3, 4, None, 4), "Raft leader is not responding"),
            (OfCluster, waiting(Empty), "this volume contains a cluster's database"),
        ] {
            let found = first(own, third).unwrap_err().to_string();
            assert!(found.contains(why), "{found}");
        }
    }

    #[test]
    fn a_leader_without_a_majority_is_not_believed() {
        let mut responses = [node(1, 1, Some(1), 6)];
        assert!(status_of_leader(&responses).is_some());
        let [Some(ProbeResponse::Node(status))] = &mut responses else { unreachable!() };
        status.raft_leader_unreachable = Some("only n1 is responding".into());
        assert!(status_of_leader(&responses).is_none());
    }

    #[test]
    fn the_others_wait_for_the_node_of_the_first_host() {
        let second = |own, responses: [_; 2]| decide(&hosts(2, 3), own, &responses).ok();
        assert_eq!(second(Empty, [node(1, 0, None, 1), None]), Some(FirstStart::Standby));
        assert_eq!(second(Empty, [waiting(Empty), node(3, 0, None, 1)]), None);
        assert_eq!(second(Empty, [node(4, 0, None, 1), None]), None, "n4 is about to join");
        assert_eq!(second(OfCluster, [node(1, 0, None, 1), None]), None);
    }

    #[test]
    fn containers_that_lose_their_volumes_at_once_get_different_numbers() {
        let start = |position, next_number| {
            let responses = [None, node(3, 1, Some(3), next_number), None, None];
            decide(&hosts(position, 5), Empty, &responses)
        };
        for (position, next_number, expected) in [(4, 6, 9), (5, 6, 10), (4, 9, 9), (4, 11, 14)] {
            let Ok(FirstStart::Joins(number, present)) = start(position, next_number) else {
                panic!()
            };
            assert_eq!((number, present.len()), (expected, 4));
        }
        assert!(
            start(1, 6).unwrap_err().to_string().contains("another container is running as n1")
        );
    }

    #[test]
    fn a_new_host_joins_only_if_its_list_has_all_members() {
        let mut seven = hosts(7, 7);
        let responses = [node(1, 1, Some(1), 6)];
        assert!(matches!(decide(&seven, Empty, &responses), Ok(FirstStart::Joins(7, _))));
        seven.hosts.all[2] = "typo".into();
        assert!(
            decide(&seven, Empty, &responses)
                .unwrap_err()
                .to_string()
                .contains("must also list db3")
        );
    }
}
