//! Rolling updates of `pg_replica` itself; see `docs/tasks/minor-update.md`. Throughout each test,
//! clients write through a router from the old release, and commands are run with the old binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::{
    CLIENTS, Cluster, Condition, LIMIT, Launcher, Ledger, Postgres, assert_contains, eventually,
    exits_with, program_path, source_path, within,
};

/// A release of `pg_replica`: its binary, and a PostgreSQL with its extension.
struct Release {
    program: PathBuf,
    postgres: Postgres,
}

impl Release {
    /// The previous release and the next one, as `ci/build-releases` defines them.
    fn old_and_new() -> Option<(Self, Self)> {
        Postgres::under_test()?;
        let printed = exits_with(0, &mut Command::new(source_path("ci/build-releases")));
        let directory = Path::new(printed.lines().next().expect("it prints the directory"));
        let release = |name: &str| Self {
            program: directory.join(name).join("pg_replica"),
            postgres: Postgres::at(&directory.join(name).join("postgres").read_link().expect(name)),
        };
        Some((release("old"), release("new")))
    }

    /// Its name in messages, such as `0.1.0 (level 1)`.
    fn name(&self) -> String {
        let printed = exits_with(0, Command::new(&self.program).arg("version"));
        let (version, level) = printed.trim().split_once('\n').expect("two lines");
        format!("{version} ({level})")
    }

    fn install(&self, cluster: &mut Cluster, host: usize) {
        let launcher = &mut cluster.launchers[host];
        launcher.program.clone_from(&self.program);
        launcher.variables.insert(Launcher::POSTGRES, Some(self.postgres.bin_dir().into()));
    }

    /// Whether the node of a member is executing this binary.
    fn runs_on(&self, cluster: &Cluster, member: usize) -> bool {
        let executable = fs::read_link(format!("/proc/{}/exe", cluster.pid(member)));
        executable.is_ok_and(|path| path == self.program)
    }
}

/// A cluster with clients, all on one release.
struct Update {
    ledger: Ledger,
    cluster: Cluster,
}

impl Update {
    fn start(release: &Release) -> Option<Self> {
        let mut cluster = Cluster::builder().in_namespaces().with_app().build()?;
        for host in CLIENTS..=4 {
            release.install(&mut cluster, host);
        }
        cluster.start(&[1, 2, 3]);
        cluster.wait_for(Condition::Healthy);
        cluster.create_app();
        Some(Self { ledger: Ledger::start(&cluster), cluster })
    }

    /// Waits until the cluster could lose its primary, and every client has written again.
    #[track_caller]
    fn settle(&self) {
        for member in self.cluster.running_members() {
            within(LIMIT, "the member responds", || self.cluster.status(member).is_some());
        }
        self.cluster.wait_for(Condition::Healthy);
        self.ledger.await_progress();
    }

    fn stop(&mut self, member: usize) {
        self.cluster.admin(&format!("can-stop n{member} --wait 60"));
        assert!(self.cluster.stop(&[member]));
    }

    fn start_with(&mut self, member: usize, release: &Release) {
        release.install(&mut self.cluster, member);
        self.cluster.start(&[member]);
        let line = format!("n{member} runs {}", release.name());
        within(LIMIT, &line, || self.cluster.admin("release status").lines().any(|it| it == line));
        assert!(release.runs_on(&self.cluster, member));
        self.settle();
    }

    fn change(&mut self, members: Vec<usize>, release: &Release) {
        for member in members {
            if !release.runs_on(&self.cluster, member) {
                self.stop(member);
                self.start_with(member, release);
            }
        }
    }

    fn change_standbys(&mut self, release: &Release) {
        self.change(self.cluster.standbys(), release);
    }

    fn change_all(&mut self, release: &Release) {
        self.change_standbys(release);
        self.change(self.cluster.running_members(), release);
    }

    /// Kills the primary, and expects a successor that runs this release.
    fn fail_over_to(&mut self, release: &Release) {
        assert_eq!(self.ledger.take_errors(), [""; 0]);
        let former = self.cluster.primary();
        self.cluster.kill(former);
        self.cluster.wait_for(Condition::PrimaryOtherThan(former));
        self.cluster.start(&[former]);
        self.settle();
        assert!(release.runs_on(&self.cluster, self.cluster.primary()));
        // As without an update, a crash can lose the result of a statement that has committed. The
        // router then tells the client so.
        let errors = self.ledger.take_errors();
        assert!(errors.len() <= 3 && errors.iter().all(|code| code == "08R01"), "{errors:?}");
    }

    /// Whether this is the oldest release that the cluster accepts.
    fn needs(&self, release: &Release) -> bool {
        self.cluster
            .admin("release status")
            .contains(&format!(" needs {} or later", release.name()))
    }

    fn finalize(&self, release: &Release) {
        self.cluster.admin("release finalize --yes");
        within(LIMIT, "the cluster needs the new release", || self.needs(release));
    }

    #[track_caller]
    fn finish(self) {
        let written = self.ledger.finish();
        written.assert_no_errors();
        written.assert_stored(&self.cluster);
    }
}

#[track_caller]
fn assert_names_both(refusal: &str, old: &Release, new: &Release) {
    assert_contains(refusal, &old.name());
    assert_contains(refusal, &new.name());
}

/// The new binary is a copy, so this test needs no second build and can be part of the gate.
#[test]
fn a_rolling_update_replaces_the_binary_of_every_member_without_an_error_for_clients() {
    let Some(postgres) = Postgres::under_test() else { return };
    let old = Release { program: program_path().canonicalize().unwrap(), postgres };
    let Some(mut update) = Update::start(&old) else { return };
    let new = Release {
        program: update.cluster.directory.path("pg_replica").into(),
        postgres: old.postgres.clone(),
    };
    fs::copy(&old.program, &new.program).unwrap();

    update.change_all(&new);

    assert!((1..=3).all(|member| new.runs_on(&update.cluster, member)));
    update.finish();
}

#[test]
#[ignore = "slow"]
fn a_cluster_fails_over_between_releases_and_can_roll_back_until_the_update_is_finalized() {
    let Some((old, new)) = Release::old_and_new() else { return };
    let Some(mut update) = Update::start(&old) else { return };

    update.change_standbys(&new);
    let too_early = update.cluster.try_admin("release finalize --yes").unwrap_err();
    assert_names_both(&too_early, &old, &new);
    update.fail_over_to(&new);
    update.change_all(&new);
    assert!(update.needs(&old), "a rollback must still be possible");

    update.change_standbys(&old);
    update.fail_over_to(&old);
    update.change_all(&old);
    assert!(update.needs(&old));

    update.change_all(&new);
    assert!(update.needs(&old), "a rollback must still be possible");
    update.finalize(&new);
    update.cluster.admin("switchover --yes");
    update.settle();
    update.finish();
}

#[test]
#[ignore = "slow"]
fn the_old_release_is_refused_after_the_update_is_finalized() {
    let Some((old, new)) = Release::old_and_new() else { return };
    let Some(mut update) = Update::start(&old) else { return };
    let member = update.cluster.standbys()[0];
    let store = update.cluster.path(member, "state/raft/raft.redb");
    update.stop(member);
    let store_before_the_update = fs::read(&store).unwrap();
    update.start_with(member, &new);
    update.change_all(&new);
    update.finalize(&new);
    let run_old_release = |update: &mut Update| {
        old.install(&mut update.cluster, member);
        let node = update.cluster.node("run", member, &[]);
        update.cluster.spawn(member, node);
        assert!(!update.cluster.await_exit(member), "the node must fail");
        assert_names_both(&update.cluster.log(member), &old, &new);
    };

    update.stop(member);
    let newer_store = fs::read(&store).unwrap();
    run_old_release(&mut update);
    assert!(fs::read(&store).unwrap() == newer_store, "a refused store must not be changed");
    update.start_with(member, &new);

    update.stop(member);
    fs::write(&store, store_before_the_update).unwrap();
    run_old_release(&mut update);
    update.start_with(member, &new);

    let host = update.cluster.hosts[4];
    let add = format!("members add n4 --address {} --postgres {}", host.peers, host.postgres);
    update.cluster.start(&[4]);
    // Until n4 listens, the refusal has another reason.
    let refusal = eventually(LIMIT, "n4 is refused for its release", || {
        let refusal = update.cluster.ask(1, &add).expect_err("n4 must not join");
        if refusal.contains(&old.name()) { Ok(refusal) } else { Err(refusal) }
    });
    assert_names_both(&refusal, &old, &new);
    assert_eq!(update.cluster.status(1).unwrap().members.len(), 3);
    update.finish();
}
