//! Blips: brief disturbances that end without anybody's help, and what they cost the clients.
//!
//! Nothing here depends on what manages PostgreSQL, so the tests of `pg_replica` and the comparison
//! with Patroni use the same blips and the same clients.

use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use itertools::Itertools;
use rustix::process::{Signal, kill_process};

use crate::{Cluster, LIMIT, Repeater, Session, eventually};

const MEMBERS: [usize; 3] = [1, 2, 3];

const PREPARE: &str = "create table if not exists blip_rows (xid xid8); \
                       create unlogged table if not exists blip_unlogged (); \
                       delete from blip_unlogged; insert into blip_unlogged default values";
const INSERT: &str = "insert into blip_rows values (pg_current_xact_id()) returning xid";

/// What happens to a cluster of three members in namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disturbance {
    /// No member reaches another, but the clients reach all of them.
    MemberLinksCut,
    /// Neither members nor clients reach any member.
    NetworkCut,
    StandbysPaused,
    AllHostsPaused,
    PrimaryPaused,
    /// Neither members nor clients reach the primary.
    PrimaryCutOff,
    /// Only the node, or Patroni, pauses on the primary's host.
    ManagerPaused,
    OneStandbyPaused,
    OneStandbyCutOff,
}

impl Disturbance {
    /// While one of these lasts, no other member could be elected.
    pub const WITHOUT_A_MAJORITY: [Self; 4] =
        [Self::MemberLinksCut, Self::NetworkCut, Self::StandbysPaused, Self::AllHostsPaused];
    /// Only `failover_timeout_ms` distinguishes these from a failure of the primary.
    pub const OF_THE_PRIMARY: [Self; 3] =
        [Self::PrimaryPaused, Self::PrimaryCutOff, Self::ManagerPaused];

    #[must_use]
    pub const fn lasting_ms(self, length_ms: u64) -> Blip {
        Blip { disturbance: self, length: Duration::from_millis(length_ms) }
    }

    /// The members that it happens to.
    fn members(self, primary: usize) -> Vec<usize> {
        let standbys = MEMBERS.into_iter().filter(|member| *member != primary);
        match self {
            Self::MemberLinksCut | Self::NetworkCut | Self::AllHostsPaused => MEMBERS.to_vec(),
            Self::PrimaryPaused | Self::PrimaryCutOff | Self::ManagerPaused => vec![primary],
            Self::StandbysPaused => standbys.collect(),
            Self::OneStandbyPaused | Self::OneStandbyCutOff => standbys.take(1).collect(),
        }
    }

    fn begin(self, cluster: &mut Cluster, primary: usize) {
        let members = self.members(primary);
        match self {
            Self::MemberLinksCut => cluster.cut_off_from_members(&members),
            Self::NetworkCut | Self::PrimaryCutOff | Self::OneStandbyCutOff => {
                cluster.disconnect_all(&members);
            }
            Self::StandbysPaused
            | Self::AllHostsPaused
            | Self::PrimaryPaused
            | Self::OneStandbyPaused => cluster.signal_hosts(&members, Signal::STOP),
            Self::ManagerPaused => {
                kill_process(cluster.pid(primary), Signal::STOP).expect("the test started it");
            }
        }
    }

    fn end(self, cluster: &mut Cluster, primary: usize) {
        match self {
            Self::MemberLinksCut
            | Self::NetworkCut
            | Self::PrimaryCutOff
            | Self::OneStandbyCutOff => cluster.heal_network(),
            Self::StandbysPaused
            | Self::AllHostsPaused
            | Self::PrimaryPaused
            | Self::OneStandbyPaused
            | Self::ManagerPaused => cluster.signal_hosts(&self.members(primary), Signal::CONT),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Blip {
    pub disturbance: Disturbance,
    pub length: Duration,
}

impl Blip {
    /// The blips of the comparison with Patroni.
    pub const TWELVE: [Self; 12] = [
        Disturbance::MemberLinksCut.lasting_ms(3_000),
        Disturbance::MemberLinksCut.lasting_ms(8_000),
        Disturbance::NetworkCut.lasting_ms(3_000),
        Disturbance::StandbysPaused.lasting_ms(3_000),
        Disturbance::AllHostsPaused.lasting_ms(3_000),
        Disturbance::PrimaryPaused.lasting_ms(1_000),
        Disturbance::PrimaryPaused.lasting_ms(3_000),
        Disturbance::PrimaryCutOff.lasting_ms(1_000),
        Disturbance::PrimaryCutOff.lasting_ms(3_000),
        Disturbance::ManagerPaused.lasting_ms(3_000),
        Disturbance::OneStandbyPaused.lasting_ms(3_000),
        Disturbance::OneStandbyCutOff.lasting_ms(3_000),
    ];

    /// Disturbs the cluster, and returns when the blip is over.
    pub fn inject(self, cluster: &mut Cluster, primary: usize) {
        let began = Instant::now();
        self.disturbance.begin(cluster, primary);
        // Ending a disturbance takes about as long as beginning it.
        sleep(self.length.saturating_sub(began.elapsed()));
        self.disturbance.end(cluster, primary);
    }
}

impl fmt::Display for Blip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.disturbance {
            Disturbance::MemberLinksCut => "all links between members are cut",
            Disturbance::NetworkCut => "the whole network is cut",
            Disturbance::StandbysPaused => "both standbys pause",
            Disturbance::AllHostsPaused => "all hosts pause",
            Disturbance::PrimaryPaused => "the primary pauses",
            Disturbance::PrimaryCutOff => "the primary is cut off",
            Disturbance::ManagerPaused => "only the manager on the primary pauses",
            Disturbance::OneStandbyPaused => "one standby pauses",
            Disturbance::OneStandbyCutOff => "one standby is cut off",
        };
        write!(f, "{what} for {} s", self.length.as_secs_f64())
    }
}

/// A session in a transaction that has written a row.
pub struct OpenTransaction {
    session: Session,
    xid: String,
}

impl OpenTransaction {
    /// Needs the table that [`BlipClients::start`] creates.
    #[must_use]
    #[track_caller]
    pub fn begin(url: &str) -> Self {
        let session = Session::open(url);
        session.sql("begin");
        let xid = session.sql(INSERT);
        Self { session, xid }
    }

    pub fn commit(&self) -> Result<(), String> {
        self.session.try_sql("commit")?;
        // `COMMIT` also succeeds in an aborted transaction, and outside of any.
        let count = format!("select count(*) from blip_rows where xid = '{}'", self.xid);
        if self.session.try_sql(&count)? == "0" { Err("its row is lost".into()) } else { Ok(()) }
    }
}

/// Direct clients that have something to lose: an open transaction, a row in an unlogged table, and
/// two sessions that commit in a loop.
pub struct BlipClients {
    transaction: OpenTransaction,
    remote_writer: Repeater,
    /// This client runs on the primary's own host. After a cut of 8 s, a client on the network
    /// would not retransmit its request until 12.6 s, and that delay is not the cluster's.
    local_writer: Repeater,
}

/// What has become of the [`BlipClients`]. An error says how something was lost.
#[derive(Debug)]
pub struct BlipCost {
    pub sessions: Result<(), String>,
    pub transaction: Result<(), String>,
    pub has_unlogged_row: bool,
    /// The longest gap between two commits on the primary's own host, if the sessions survived.
    pub pause: Duration,
    /// The same for a client on the network, including its own TCP backoff.
    pub remote_pause: Duration,
}

impl BlipClients {
    /// Needs the role and the database `app`.
    #[must_use]
    #[track_caller]
    pub fn start(cluster: &Cluster, primary: usize) -> Self {
        let url = cluster.app_url_of(primary);
        let remote = Session::open(&url);
        remote.sql(PREPARE);
        let local = cluster.on_network_of(primary, || Session::open(&url));
        Self {
            transaction: OpenTransaction::begin(&url),
            remote_writer: Repeater::start(remote, INSERT),
            local_writer: Repeater::start(local, INSERT),
        }
    }

    /// Waits until each writer has committed again, or has lost its session.
    #[track_caller]
    pub fn await_writers(&self) -> Result<(), String> {
        let writers = [&self.local_writer, &self.remote_writer];
        writers.into_iter().map(Repeater::await_progress).try_collect()
    }

    /// Commits the transaction, and looks for the unlogged row on the current primary.
    #[must_use]
    #[track_caller]
    pub fn finish(self, cluster: &Cluster) -> BlipCost {
        let sessions = self.await_writers();
        let transaction = self.transaction.commit();
        let unlogged_rows = eventually(LIMIT, "a primary accepts clients", || {
            cluster.try_psql_at(&cluster.direct_app_url(), "select count(*) from blip_unlogged")
        });
        BlipCost {
            sessions,
            transaction,
            has_unlogged_row: unlogged_rows == "1",
            pause: self.local_writer.longest_gap(),
            remote_pause: self.remote_writer.longest_gap(),
        }
    }
}
