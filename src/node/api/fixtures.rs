//! Test fixtures: a three-member cluster, a node that runs without PostgreSQL, and a backend with
//! canned responses.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods, reason = "only for tests")]
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variant of interest")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::anyhow;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, StatusCode};
use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pg_replica_protocol::control::{
    Applied, Author, ClusterRequest, Command, ControlState, FencingProof, Member, MemberKind,
    MemberTags, Mode, Release, RequestOutcome, Settings, SettingsChange,
};
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ha::{
    Action, Ask, Core, Event, HeartbeatReply, IdentityStatus, MemberRequest, RaftView, Report,
    RequestId,
};
use pg_replica_protocol::ids::{
    CommandId, Epoch, Lsn, Moment, NodeId, StoreId, SystemId, Term, Timeline, UnixTime, WalPosition,
};
use pg_replica_protocol::postgres::{
    AttachedStandby, Details, Observation, Outcome, Process, ServerRole, SyncStandbys,
    TimelineOrigin, WalReceiver,
};
use pg_replica_protocol::rules::Rules;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tower::ServiceExt;

use crate::api::{
    Access, Backend, Caller, LeaderReports, RequestEnd, StatusBoard, WaitUntil, router,
};
use crate::certificate_authority::SharedSecret;
use crate::http::serve;
use crate::net::Certificates;
use crate::runtime::wire::MemberReport;
use crate::runtime::{ForceQuorumRequest, Observer};
use crate::sockets::Tcp;

pub fn at(ms: u64) -> Moment {
    Moment::from_origin(Duration::from_millis(ms))
}

pub fn origin(timeline: u32, origin_epoch: u64, start_lsn: u64) -> TimelineOrigin {
    TimelineOrigin {
        timeline: Timeline(timeline),
        epoch: Epoch(origin_epoch),
        start_lsn: Lsn(start_lsn),
    }
}

pub fn apply(control: &mut ControlState, command: &Command) {
    assert_eq!(control.apply(command, UnixTime(1), Rules::ALL_KEPT), Applied::Done, "{command}");
}

/// Elects a primary, with the other two members as synchronous standbys.
pub fn elect(
    control: &mut ControlState,
    primary: u64,
    reports: BTreeMap<NodeId, Option<WalPosition>>,
) {
    let after = control.elected.epoch;
    let standbys = (1..=3).filter(|n| *n != primary).map(NodeId).collect();
    let elect = Command::Elect {
        after,
        primary: NodeId(primary),
        sync: SyncStandbys { epoch: after.next(), confirmations: 1, standbys },
        sync_version: control.sync.version,
        reports,
        proof: FencingProof::LeaseExpired,
        absent: [].into(),
    };
    apply(control, &elect);
}

/// Three data members in quorum-sync mode, with n1 as the primary for epoch 1.
pub fn cluster() -> ControlState {
    let members = (1..=3).map(|n| {
        let member = Member {
            name: None,
            kind: MemberKind::Data,
            address: format!("10.0.0.{n}:7400"),
            postgres: format!("10.0.0.{n}:5432"),
            store_id: StoreId(n),
            priority: 1,
            no_failover: false,
            tags: MemberTags::default(),
            zone: None,
        };
        (NodeId(n), member)
    });
    let settings = Settings { mode: Mode::QuorumSync, ..Settings::default() };
    let mut control = ControlState::default();
    let members = members.collect();
    apply(
        &mut control,
        &Command::Bootstrap {
            cluster: "test".into(),
            members,
            settings,
            adopts: None,
            waits_for_first_standby: false,
            grants: None,
            removed_members: BTreeSet::new(),
            release: Release::THIS,
        },
    );
    elect(&mut control, 1, BTreeMap::new());
    let history = vec![origin(1, 1, 0)];
    apply(&mut control, &Command::Promoted { epoch: Epoch(1), system_id: SystemId(77), history });
    control
}

pub fn primary(flush_lsn: u64) -> Observation {
    let attached =
        |node| AttachedStandby { node: NodeId(node), epoch: Epoch(1), flush_lsn: Lsn(flush_lsn) };
    Observation {
        system_id: Some(SystemId(77)),
        ever_started: true,
        process: Process::Up,
        role: ServerRole::Primary,
        history: vec![origin(1, 1, 0)],
        flush_lsn: Some(Lsn(flush_lsn)),
        replay_lsn: Some(Lsn(flush_lsn)),
        attached_standbys: [2, 3].map(attached).into(),
        sync: cluster().sync.setting().unwrap(),
        accepts_clients: true,
        details: Details {
            extension: Some(env!("CARGO_PKG_VERSION").into()),
            ..Details::default()
        },
        ..Observation::of_empty_directory()
    }
}

pub fn standby(flush_lsn: u64) -> Observation {
    let receiver = WalReceiver {
        is_stuck: false,
        upstream: NodeId(1),
        epoch: Epoch(1),
        silent_for: Duration::from_millis(5),
        upstream_end: None,
        upstream_is_read_only: false,
        is_forwarded: false,
    };
    Observation {
        role: ServerRole::Standby,
        attached_standbys: Vec::new(),
        receiver: Some(receiver),
        sync: SyncStandbys::default(),
        ..primary(flush_lsn)
    }
}

pub fn report(node: u64, seen: &Observation) -> Report {
    let position = seen.position();
    Report {
        node: NodeId(node),
        version: 0,
        observed: true,
        system_id: seen.system_id,
        created_by: seen.created_by,
        checked_upgrade: None,
        may_be_first: false,
        outlived_epoch: None,
        zone: None,
        process: seen.process,
        role: seen.role,
        origin: seen.history.last().copied(),
        position,
        replay_lsn: position.map(|p| WalPosition { flush_lsn: seen.replay_lsn.unwrap(), ..p }),
        primary_position: None,
        receiver: seen.receiver.map(|receiver| pg_replica_protocol::ha::ReceiverReport {
            upstream: receiver.upstream,
            epoch: receiver.epoch,
            silent_ms: 5,
            is_forwarded: receiver.is_forwarded,
        }),
        detached: None,
        attached_standbys: seen.attached_standbys.clone(),
        sync: SyncStandbys::default(),
        accepts_clients: seen.accepts_clients,
        leased: seen.role == ServerRole::Primary,
        findings: Vec::new(),
        leaving: false,
        started_at: UnixTime::default(),
        release: Release::THIS,
        activity: None,
        replay_hold: None,
        waits_for_wal_disk: false,
        user_slots: seen.user_slots.clone(),
        failed_checks: Vec::new(),
        down_ms: 0,
        details: seen.details.clone(),
        api: None,
        has_caught_up: true,
        is_replay_stalled: false,
        unrecorded_outage: None,
        idle_ms: 0,
        last_commit_lsn: None,
        port: Default::default(),
        stepped_down: None,
        receive_speed: None,
        replay_speed: None,
        disks: [].into(),
        wall_clock: None,
        awaited_voters: [].into(),
        untrusted: [].into(),
        links: [].into(),
        raft_write_ms: 0,
        primary_heard_ms: None,
        settings_version: None,
        written_history: Default::default(),
    }
}

/// A manually stepped protocol core and the status board that observes it.
pub struct TestNode {
    pub core: Core,
    pub board: Arc<StatusBoard>,
    actions: Vec<Action>,
}

impl TestNode {
    /// A member of [`cluster`] that has just started. The Raft leader is n3.
    pub fn new(me: u64) -> Self {
        let board = Arc::new(StatusBoard::new(NodeId(me), "test", at(0)));
        let mut node =
            Self { core: Core::new(NodeId(me), Rules::ALL_KEPT), board, actions: Vec::new() };
        node.step(0, Event::Control(Arc::new(cluster())));
        node.step(0, Event::Started { armed: None });
        node.step(0, Event::IdentityStatus(IdentityStatus::Verified));
        let view = RaftView { term: Term(4), leader: Some(NodeId(3)), ..RaftView::default() };
        node.step(0, Event::Raft(view));
        node
    }

    /// Creates n1 as the primary. Its lease runs until 3000 ms, but is treated as expired 200 ms
    /// early.
    pub fn primary() -> Self {
        let mut node = Self::new(1);
        node.renews_lease(1_000);
        node.observes(1_000, primary(1_000));
        node
    }

    /// Creates n2 as a streaming standby.
    pub fn standby() -> Self {
        let mut node = Self::new(2);
        node.observes(1_000, standby(900));
        node
    }

    pub fn step(&mut self, ms: u64, event: Event) {
        let mut actions = Vec::new();
        self.core.step(at(ms), event.clone(), &mut actions);
        self.board.stepped(at(ms), &event, &actions, &self.core);
        for action in &mut actions {
            if let Action::SendHeartbeat { report, .. } = action {
                self.board.complete(report, at(ms));
            }
        }
        self.actions.extend(actions);
    }

    /// Simulates the Raft leader granting the latest lease renewal, and the guard acknowledging it.
    pub fn renews_lease(&mut self, ms: u64) {
        self.step(ms, Event::Wake);
        let asked = self.actions.iter().rev().find_map(|action| match action {
            Action::SendHeartbeat { to, sent, ask: Ask::Renewal(epoch), .. } => {
                Some((*to, *sent, *epoch))
            }
            _ => None,
        });
        let (to, sent, epoch) = asked.expect("an elected primary should request a lease renewal");
        let lease_ms = self.core.control().lease_ms();
        let answer = HeartbeatReply {
            leader: Some(to),
            heard: true,
            renewed: Some(epoch),
            lease_ms,
            ..HeartbeatReply::default()
        };
        self.step(ms, Event::HeartbeatAnswered { to, sent, answer: Some(answer) });
        let armed = self.actions.iter().rev().find_map(|action| match action {
            Action::ArmGuard { id, lease, .. } => Some((*id, *lease)),
            _ => None,
        });
        let (id, lease) = armed.expect("every renewed lease should be sent to the guard");
        self.step(ms, Event::GuardArmed { id, lease, ok: true });
    }

    /// Simulates a heartbeat response from the Raft leader.
    pub fn is_answered(&mut self, ms: u64) {
        let to = NodeId(3);
        let sent = at(ms);
        let answer = Some(HeartbeatReply { heard: true, ..HeartbeatReply::nothing(Some(to)) });
        self.step(ms, Event::HeartbeatAnswered { to, sent, answer });
    }

    /// Delivers a PostgreSQL observation to the node.
    pub fn observes(&mut self, ms: u64, observation: Observation) {
        self.step(ms, Event::Wake);
        for _ in 0..2 {
            let asked = self.actions.iter().rev().find_map(|action| match action {
                Action::Observe { id } => Some(*id),
                _ => None,
            });
            if let Some(id) = asked {
                let outcome = Outcome::Done(Box::new(observation.clone()));
                self.step(ms, Event::Observed { id, outcome });
            }
        }
    }

    /// Makes the node the Raft leader and delivers these reports.
    pub fn leads(&mut self, ms: u64, reports: Vec<Report>) {
        let me = self.core.me();
        let voters = BTreeSet::from([1, 2, 3].map(NodeId));
        let view = RaftView {
            term: Term(5),
            leader: Some(me),
            leads: true,
            voters,
            ..RaftView::default()
        };
        self.step(ms, Event::Raft(view));
        self.step(ms, Event::LeadershipReady { term: Term(5) });
        self.hears(ms, reports);
    }

    /// Delivers these reports to the node as heartbeats.
    pub fn hears(&mut self, ms: u64, reports: Vec<Report>) {
        for report in reports {
            let report = Box::new(report);
            self.step(ms, Event::Heartbeat { request: RequestId(9), report, ask: Ask::Nothing });
        }
    }
}

/// A backend that records requests and returns canned responses.
#[derive(Default)]
pub struct FakeBackend {
    pub now: Mutex<Moment>,
    /// The wall clock. Defaults to a fixed time in 2023.
    pub wall_ms: Mutex<Option<u64>>,
    pub requests: Mutex<Vec<(CommandId, ClusterRequest)>>,
    /// The outcome of every request. Defaults to success.
    pub end: Mutex<Option<RequestEnd>>,
    /// The reports returned by the Raft leader. An empty list simulates an unresponsive leader.
    pub reports: Mutex<Vec<MemberReport>>,
    /// The Raft leader does not respond before this time.
    pub leader_responds_from: Mutex<Moment>,
    pub report_requests: Mutex<u32>,
    pub member_requests: Mutex<u32>,
    /// The contents of the event log; `None` for three placeholder events.
    pub history: Mutex<Option<Value>>,
    pub is_missing_event_log: Mutex<bool>,
}

impl FakeBackend {
    pub fn at(ms: u64) -> Arc<Self> {
        Arc::new(Self { now: Mutex::new(at(ms)), ..Self::default() })
    }

    pub fn set_time(&self, ms: u64) {
        *self.now.lock().unwrap() = at(ms);
    }

    /// Makes the Raft leader respond with a report from a running primary.
    pub fn report_primary(&self) {
        let report = report(1, &primary(1_000));
        self.reports.lock().unwrap().push(MemberReport { report, age_ms: 0 });
    }

    pub fn requested(&self) -> Vec<ClusterRequest> {
        self.requests.lock().unwrap().iter().map(|(_, request)| request.clone()).collect()
    }
}

impl Backend for FakeBackend {
    fn now(&self) -> Moment {
        *self.now.lock().unwrap()
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms.lock().unwrap().unwrap_or(1_700_000_000_000)
    }

    fn pause(&self, span: Duration) -> BoxFuture<'_, ()> {
        let end = self.now() + span;
        *self.now.lock().unwrap() = end;
        async {}.boxed()
    }

    fn new_request_id(&self) -> CommandId {
        CommandId(4711)
    }

    fn send_request(
        &self,
        id: CommandId,
        request: ClusterRequest,
        _by: Option<Author>,
        until: WaitUntil,
    ) -> BoxFuture<'_, RequestEnd> {
        self.requests.lock().unwrap().push((id, request));
        let end = match until {
            WaitUntil::Accepted => Some(RequestEnd::InProgress),
            WaitUntil::Ended => self.end.lock().unwrap().clone(),
        };
        async move { end.unwrap_or(RequestEnd::Done("executed".into())) }.boxed()
    }

    fn hba_rules(&self) -> BoxFuture<'_, anyhow::Result<Vec<super::HbaRule>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn backups(&self) -> BoxFuture<'_, Result<Value, Diagnostic>> {
        Box::pin(async { Ok(Value::Array(Vec::new())) })
    }

    fn history(&self, limit: u32) -> BoxFuture<'_, Result<Value, Diagnostic>> {
        let events: Vec<Value> =
            (0..limit.min(3)).map(|number| json!({ "event": number })).collect();
        let placeholder = json!({ "events": events, "outages": [] });
        let history = self.history.lock().unwrap().clone().unwrap_or(placeholder);
        let is_there = !*self.is_missing_event_log.lock().unwrap();
        async move { is_there.then_some(history).ok_or_else(|| "no event log".into()) }.boxed()
    }

    fn reports(&self) -> BoxFuture<'_, anyhow::Result<LeaderReports>> {
        *self.report_requests.lock().unwrap() += 1;
        let heard = self.reports.lock().unwrap().clone();
        let response =
            if heard.is_empty() || self.now() < *self.leader_responds_from.lock().unwrap() {
                Err(anyhow!("n3 did not answer in time"))
            } else {
                Ok(LeaderReports { heard, write_blocker: None })
            };
        async move { response }.boxed()
    }

    fn member_request(
        &self,
        node: NodeId,
        request: MemberRequest,
    ) -> BoxFuture<'_, RequestOutcome> {
        *self.member_requests.lock().unwrap() += 1;
        let end = match node {
            NodeId(9) => RequestOutcome::Refused("n9 is not a member".into()),
            NodeId(8) => RequestOutcome::Unknown("n8 did not answer".into()),
            _ => RequestOutcome::Done(format!("{request} of {node}")),
        };
        async move { end }.boxed()
    }

    fn force_quorum(&self, request: ForceQuorumRequest) -> BoxFuture<'_, RequestOutcome> {
        let lost: Vec<String> = request.lost.iter().map(ToString::to_string).collect();
        let what = if request.is_preview { "would go on" } else { "goes on" };
        Box::pin(async move { RequestOutcome::Done(format!("{what} without {}", lost.join(", "))) })
    }

    fn check_settings(&self, change: SettingsChange) -> BoxFuture<'_, Result<(), Diagnostic>> {
        let invalid = change.parameters.values().flatten().any(|value| value == "banana");
        let parameters = if invalid { Err("invalid value: \"banana\"".into()) } else { Ok(()) };
        async move { parameters }.boxed()
    }

    fn store_id_at(&self, node: NodeId, address: String) -> BoxFuture<'_, anyhow::Result<StoreId>> {
        async move {
            if address.starts_with("10.0.0.") {
                Ok(StoreId(node.0 * 100))
            } else {
                Err(anyhow!("connection refused"))
            }
        }
        .boxed()
    }
}

/// The HTTP interface of a [`TestNode`], without a socket.
pub struct TestApi {
    router: Router,
    pub backend: Arc<FakeBackend>,
}

impl TestApi {
    pub fn new(node: &TestNode, ms: u64) -> Self {
        Self::with(node, ms, Access::ForDatabase)
    }

    pub fn with(node: &TestNode, ms: u64, access: Access) -> Self {
        let backend = FakeBackend::at(ms);
        Self { router: router(node.board.clone(), backend.clone(), access), backend }
    }

    pub async fn respond(&self, request: Request<Body>) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    pub async fn send(&self, request: Request<Body>) -> (StatusCode, Vec<u8>) {
        let response = self.respond(request).await;
        let status = response.status();
        (status, to_bytes(response.into_body(), 1 << 20).await.unwrap().to_vec())
    }

    /// Sends a request from the same host.
    pub async fn request(&self, method: Method, path: &str, body: &str) -> (StatusCode, Value) {
        let mut request = Request::new(Body::from(body.to_owned()));
        *request.method_mut() = method;
        *request.uri_mut() = path.parse().unwrap();
        request.extensions_mut().insert(Caller { loopback: true, ..Caller::default() });
        let (status, bytes) = self.send(request).await;
        (status, serde_json::from_slice(&bytes).unwrap_or_default())
    }

    pub async fn get(&self, path: &str) -> (StatusCode, Value) {
        self.request(Method::GET, path, "").await
    }

    pub async fn code(&self, path: &str) -> u16 {
        self.get(path).await.0.as_u16()
    }

    pub async fn post(&self, path: &str, body: &str) -> (StatusCode, Value) {
        self.request(Method::POST, path, body).await
    }
}

/// Serves `router` on a free port until the test ends, and returns the address.
pub async fn serve_here(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(tokio::spawn(serve::<Tcp>(listener, router, None)));
    address
}

/// Issues a certificate for `name`. Certificates with the same `authority` share a CA.
pub fn certificates_of(name: &str, authority: &str) -> Certificates {
    let secret = SharedSecret::new("q7Lw0cXe5RmB2hTz9VkA4sYd8NfG1uJp").unwrap();
    secret.issue(authority, name, &[]).unwrap()
}

/// Compares the generated part of a page in `docs/reference` with `expected`. As with snapshots,
/// set `INSTA_UPDATE=always` to regenerate the page.
pub fn assert_reference(page: &str, expected: &str) {
    let begin = "<!-- generated -->\n";
    let end = "<!-- /generated -->\n";
    let path = format!("{}/../../docs/reference/{page}", env!("CARGO_MANIFEST_DIR"));
    let old = std::fs::read_to_string(&path).unwrap();
    let before = old.split_once(begin).unwrap().0;
    let after = old.split_once(end).unwrap().1;
    let new = format!("{before}{begin}\n{}\n\n{end}{after}", expected.trim());
    if old != new {
        let may_update = std::env::var("INSTA_UPDATE").is_ok_and(|wanted| wanted == "always");
        assert!(may_update, "{page} is out of date; run this test with INSTA_UPDATE=always");
        std::fs::write(path, new).unwrap();
    }
}
