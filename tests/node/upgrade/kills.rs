//! A node or a whole host is killed at each step of an upgrade. Whether the upgrade then finishes
//! or rolls back, all members end up with the same version and with all rows.

use std::thread::sleep;
use std::time::Duration;

use harness::{Cluster, Condition, Ledger};

use super::{MEMBERS, UpgradeCluster};

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Step {
    Check,
    Shutdown,
    PgUpgrade,
    Standbys,
    Complete,
}

#[derive(Clone, Copy)]
enum Victim {
    Primary,
    RaftLeader,
    OtherStandby,
}

impl Step {
    /// What a node logs when the step begins.
    fn log_text(self) -> &'static str {
        match self {
            Self::Check => ": upgrade to PostgreSQL",
            Self::Shutdown => "step 2",
            Self::PgUpgrade => "step 3",
            Self::Standbys => "step 4",
            Self::Complete => "upgrade is complete",
        }
    }
}

fn survives(step: Step, victim: Victim, kill: fn(&mut Cluster, usize)) {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let primary = cluster.primary();
    let leader = cluster.raft_leader();
    let other = MEMBERS.into_iter().find(|member| ![primary, leader].contains(member));
    let victim = match victim {
        Victim::Primary => primary,
        Victim::RaftLeader => leader,
        Victim::OtherStandby => other.expect("there are three members"),
    };
    // The two sleeps are part of the fault: they vary where in a long step the kill lands, and
    // whether the member is back before its lease has expired.
    let is_short = step == Step::Shutdown || step == Step::Complete;
    let delay = Duration::from_millis(if is_short { 0 } else { rand::random_range(0..1_000) });
    let downtime = Duration::from_millis(if rand::random() { 200 } else { 4_200 });
    println!("n{victim} is killed {delay:?} into the step, for {downtime:?}");

    let ledger = Ledger::start_with_transactions(&cluster);
    let upgrade = cluster.upgrade_until(step.log_text());
    sleep(delay);
    kill(&mut cluster, victim);
    sleep(downtime);
    Cluster::start(&mut cluster, &[victim]);
    println!("{:?}", upgrade.wait());
    cluster.wait_for(Condition::NotSwitching);

    let written = ledger.finish();
    let version = cluster.running_version();
    println!("PostgreSQL {version}, longest pause {:?}", written.longest_pause());
    cluster.verify(version);
    written.assert_stored(&cluster);
    // A standby that is lost just before the shutdown is missing the last WAL of the old version.
    let may_be_behind = step <= Step::Shutdown && version == cluster.new.major();
    assert!(cluster.base_backups() <= usize::from(may_be_behind));
}

macro_rules! tests_for_each_victim {
    ($($module:ident: $step:ident,)*) => {$(
        mod $module {
            use super::*;

            tests_for_each_victim! {
                @at $step:
                the_node_of_the_primary_is_killed: Primary, kill_node;
                the_node_of_the_raft_leader_is_killed: RaftLeader, kill_node;
                the_node_of_the_other_standby_is_killed: OtherStandby, kill_node;
                the_host_of_the_primary_is_killed: Primary, kill;
                the_host_of_the_raft_leader_is_killed: RaftLeader, kill;
                the_host_of_the_other_standby_is_killed: OtherStandby, kill;
            }
        }
    )*};
    (@at $step:ident: $($test:ident: $victim:ident, $kill:ident;)*) => {$(
        #[test]
        #[ignore = "slow"]
        fn $test() {
            survives(Step::$step, Victim::$victim, Cluster::$kill);
        }
    )*};
}

tests_for_each_victim! {
    during_the_check: Check,
    during_the_shutdown: Shutdown,
    during_pg_upgrade: PgUpgrade,
    while_the_standbys_are_upgraded: Standbys,
    after_completion: Complete,
}
