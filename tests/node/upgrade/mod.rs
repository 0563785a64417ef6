//! Major upgrades while clients write through the router; see `docs/tasks/major-upgrade.md`.
//!
//! `UPGRADE_FROM` (default 17) and `UPGRADE_TO` (default 18) choose the versions. Each is a number,
//! or the path of a directory with PostgreSQL's binaries.

mod archives;
mod kills;
mod premises;
mod refusals;
mod secrets;
mod slots;
mod statements;

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use derive_more::{Deref, DerefMut};
use harness::{
    Background, Builder, Cluster, Condition, LIMIT, Launcher, Ledger, Postgres, assert_contains,
    exits_with, option, within,
};

const MEMBERS: [usize; 3] = [1, 2, 3];

/// A cluster that runs the old version, on hosts that also have the new version installed.
#[derive(Deref, DerefMut)]
pub(crate) struct UpgradeCluster {
    #[deref]
    #[deref_mut]
    cluster: Cluster,
    pub(crate) old: Postgres,
    pub(crate) new: Postgres,
}

fn old_version() -> Option<Postgres> {
    Postgres::version(&option("UPGRADE_FROM", "17".to_owned()))
}

impl UpgradeCluster {
    pub(crate) fn start(builder: Builder) -> Option<Self> {
        Self::start_from(old_version()?, builder)
    }

    fn start_from(old: Postgres, builder: Builder) -> Option<Self> {
        let new = Postgres::version(&option("UPGRADE_TO", "18".to_owned()))?;
        let cluster = builder.postgres(&old).in_namespaces().with_app().build()?;
        let mut this = Self { cluster, old, new };
        // Left to choose, the first primary would create its database with the newest version. So
        // n1 is told which version to use until the database exists. The standbys follow n1.
        this.install_both_versions(2);
        this.install_both_versions(3);
        this.cluster.start(&MEMBERS);
        this.wait_for(Condition::Streaming);
        this.install_both_versions(1);
        this.kill_node(1);
        this.cluster.start(&[1]);
        within(LIMIT, "n1 is back", || this.status(1).is_some());
        this.wait_for(Condition::Healthy);
        this.create_app();
        this.dba_sql(this.primary(), "create extension amcheck");
        Some(this)
    }

    /// Puts both versions into the `PATH` of a host, the new one through the link `new`.
    fn install_both_versions(&mut self, host: usize) {
        let prefix = self.new.bin_dir().parent().expect("bin has a parent").to_owned();
        symlink(prefix, self.path(host, "new")).expect("the link can be created");
        let inherited = std::env::var("PATH").expect("PATH is set");
        let old = self.old.bin_dir();
        let path = format!("{}:{}:{inherited}", self.path(host, "new/bin"), old.display());
        let variables = &mut self.launchers[host].variables;
        variables.insert(Launcher::POSTGRES, None);
        variables.insert("PATH", Some(path.into()));
    }

    pub(crate) fn upgrade_command(&self, options: &[&str]) -> Command {
        let mut command = self.admin_command(&format!("upgrade --yes --to {}", self.new.major()));
        command.args(options);
        command
    }

    #[track_caller]
    fn upgrade(&self, options: &[&str]) {
        exits_with(0, &mut self.upgrade_command(options));
    }

    #[track_caller]
    fn assert_refused(&self, options: &[&str], reason: &str) {
        let refusal = harness::outcome(&mut self.upgrade_command(options)).expect_err(reason);
        assert_contains(&refusal, reason);
    }

    /// Starts an upgrade in the background, and returns as soon as n2 logs this text.
    #[track_caller]
    fn upgrade_until(&self, text: &str) -> Background {
        // Some steps take a fraction of a second, so the usual polling would miss them.
        const POLL_INTERVAL: Duration = Duration::from_millis(10);
        const STEP_LIMIT: Duration = Duration::from_secs(90);
        let count = || self.log(2).matches(text).count();
        let before = count();
        let mut upgrade =
            self.background("upgrade", &mut self.upgrade_command(&["--max-pause=60"]));
        let began = Instant::now();
        while count() == before {
            let has_failed = !upgrade.is_running() && !text.contains("complete");
            assert!(!has_failed && began.elapsed() < STEP_LIMIT, "n2 did not log `{text}`");
            sleep(POLL_INTERVAL);
        }
        upgrade
    }

    fn servers(&self) -> impl Iterator<Item = usize> {
        MEMBERS.into_iter().filter(|host| !self.witnesses.contains(host))
    }

    /// The major version that the application sees.
    fn running_version(&self) -> u32 {
        let version = self.sql("select current_setting('server_version_num')::int / 10000");
        version.parse().expect("it is a number")
    }

    /// The names in a directory of a host that begin with `prefix`.
    fn files(&self, host: usize, directory: &str, prefix: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(host, directory)).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    /// How many members had to take a base backup, judging by the directories that they retained.
    fn base_backups(&self) -> usize {
        MEMBERS.iter().map(|host| self.files(*host, "", "data.data-retained-").len()).sum()
    }

    #[track_caller]
    fn await_version_on_all_members(&self, major: u32) {
        within(LIMIT, &format!("all members have PostgreSQL {major}"), || {
            self.servers().all(|host| {
                let version = fs::read_to_string(self.path(host, "data/PG_VERSION"));
                version.is_ok_and(|version| version.trim() == major.to_string())
            })
        });
    }

    /// Ends every test. An upgrade assembles the standbys' files instead of streaming them, so this
    /// compares all members, kills the primary, and compares them again after the failover.
    #[track_caller]
    fn verify(&mut self, major: u32) {
        self.await_version_on_all_members(major);
        self.assert_members_are_equal();
        self.wait_for(Condition::Healthy);
        let former = self.primary();
        self.kill(former);
        self.wait_for(Condition::PrimaryOtherThan(former));
        self.cluster.start(&[former]);
        self.assert_members_are_equal();
    }

    /// Compares the rows of all the application's tables, and runs `pg_amcheck` on each member.
    #[track_caller]
    fn assert_members_are_equal(&self) {
        const CONTENTS: &str = "select relname, query_to_xml(format( \
             'select count(*), md5(string_agg(t::text, '','' order by t::text)) from %s t', \
             oid::regclass), false, true, '') from pg_class \
             where relkind in ('r', 'm') and relpersistence = 'p' \
             and (oid >= 16384 or relname = 'pg_largeobject') order by relname";
        self.wait_for(Condition::Streaming);
        let primary = self.primary();
        let expected = self.dba_sql(primary, CONTENTS);
        let end = self.psql(primary, "select pg_current_wal_flush_lsn()");
        for host in self.servers().filter(|host| *host != primary) {
            self.await_psql(host, &format!("select pg_last_wal_replay_lsn() >= '{end}'"), "t");
            assert_eq!(self.dba_sql(host, CONTENTS), expected, "the rows on n{host}");
        }
        for host in self.servers() {
            let mut amcheck = self.as_nodes(self.new.program("pg_amcheck"));
            exits_with(0, amcheck.args(["--heapallindexed", &self.superuser_url(host, "app")]));
        }
    }

    #[track_caller]
    fn verify_upgraded(&mut self) {
        self.verify(self.new.major());
    }

    #[track_caller]
    fn verify_not_upgraded(&mut self) {
        self.verify(self.old.major());
    }

    /// Cancels an upgrade at this step and then upgrades, without any error for clients.
    fn cancel_and_upgrade(&mut self, step: u32) {
        let ledger = Ledger::start_with_transactions(self);
        let upgrade = self.upgrade_until(&format!("step {step} of 4"));
        self.admin("upgrade --cancel");
        upgrade.wait().expect_err("a canceled upgrade fails");
        assert_eq!(self.running_version(), self.old.major());
        self.wait_for(Condition::Streaming);

        self.upgrade(&["--max-pause=60"]);
        let written = ledger.finish();
        written.assert_no_errors();
        self.verify_upgraded();
        written.assert_stored(self);
        assert_eq!(self.base_backups(), 0);
    }
}

#[test]
#[ignore = "slow"]
fn two_servers_and_a_witness_are_upgraded_in_quorum_sync_mode() {
    let builder = Cluster::builder().witnesses(&[3]).set("settings.allow_single_copy=true");
    let Some(mut cluster) = UpgradeCluster::start(builder) else { return };
    cluster.cancel_and_upgrade(3);
}

#[test]
fn an_upgrade_keeps_tablespaces_wal_directories_large_objects_and_local_settings() {
    let builder = Cluster::builder()
        .set("postgres.initdb_options=['--wal-segsize=4']")
        .set_each(|cluster, host| vec![format!("postgres.wal_dir={}", cluster.path(host, "wal"))]);
    let Some(mut cluster) = UpgradeCluster::start(builder) else { return };
    for host in MEMBERS {
        cluster.directory.create(&format!("n{host}/mnt/space"));
    }
    let primary = cluster.primary();
    cluster.dba_sql(primary, "create tablespace space owner app location '/mnt/space'");
    cluster.dba_sql(primary, "create extension pg_replica");
    cluster.dba_sql(primary, "create database odd owner app");
    cluster.psql(3, "alter system set work_mem = '7MB'");
    cluster.sql(
        "create table far tablespace space as select generate_series(1, 50000) id; \
         create index on far (id); \
         create unlogged table brief (id serial primary key, words text); \
         insert into brief default values; \
         select lo_from_bytea(4711, 'large'); \
         alter database odd set role = app",
    );
    cluster.sql("vacuum analyze far");
    if cluster.old.major() >= 17 {
        cluster.sql("alter database odd set transaction_timeout = 5");
    }

    cluster.cancel_and_upgrade(4);

    assert_eq!(cluster.sql("select count(*) from far"), "50000");
    assert_eq!(cluster.sql("select count(*) from brief"), "0");
    assert_eq!(cluster.sql("select encode(lo_get(4711), 'escape')"), "large");
    assert_eq!(cluster.psql(3, "show work_mem"), "7MB");
    assert_eq!(cluster.psql(2, "show work_mem"), "4MB");
    let old_tablespace = format!("PG_{}_", cluster.old.major());
    for host in MEMBERS {
        within(LIMIT, "the files of the old version are gone", || {
            let beside_data = cluster.files(host, "", "data.");
            !beside_data.iter().any(|name| name["data.".len()..].contains('d'))
                && cluster.files(host, "mnt/space", &old_tablespace).is_empty()
        });
        assert_eq!(cluster.files(host, "wal", "wal-").len(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn an_upgrade_that_is_canceled_in_pg_upgrade_causes_no_error_for_clients() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    cluster.cancel_and_upgrade(3);
}

#[test]
#[ignore = "slow"]
fn a_cluster_can_be_rolled_back_to_the_data_directory_that_a_member_has_kept() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let written = Ledger::start(&cluster).finish();
    cluster.upgrade(&["--keep", "n3"]);
    cluster.verify_upgraded();
    written.assert_stored(&cluster);
    assert_eq!(cluster.base_backups(), 1);

    cluster.kill(3);
    let kept = cluster.directory.path("kept");
    fs::rename(cluster.path(3, &cluster.files(3, "", "data.data-retained-")[0]), &kept).unwrap();
    for host in MEMBERS {
        cluster.destroy(host);
    }
    fs::rename(kept, cluster.data_dir(3)).unwrap();
    fs::rename(cluster.path(3, "data/standby.signal"), cluster.path(3, "data/recovery.signal"))
        .unwrap();
    let mut restore = cluster.node("restore", 3, &[]);
    restore.args(["--yes", "--restore-command", "false"]);
    let printed = cluster.run_on(3, restore).unwrap();
    let system_id = printed.lines().find_map(|line| line.strip_prefix("adopt = ")).expect(&printed);
    let adopt = format!("adopt={}", system_id.trim_matches('"'));
    for host in MEMBERS {
        let node = cluster.node("run", host, &[&adopt]);
        cluster.spawn(host, node);
    }

    cluster.wait_for(Condition::Streaming);
    cluster.await_version_on_all_members(cluster.old.major());
    cluster.stop(&[harness::CLIENTS]);
    cluster.start_router(&[]);
    written.assert_stored(&cluster);
}
