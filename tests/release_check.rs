//! Tests which recorded results `ci/release-check` accepts. Each test uses a small repository of
//! its own, and records results without running any step.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

struct Repository(PathBuf);

impl Repository {
    /// A repository in which every step has passed.
    fn checked(name: &str) -> Self {
        let repository = Self(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name));
        let _ = fs::remove_dir_all(&repository.0);
        fs::create_dir_all(&repository.0).expect("the directory is writable");
        repository.must(&format!(
            "git init --quiet && cp -R '{}/ci' . && mkdir -p src sim docs chaos/profiles target \
             && echo /target >.gitignore && echo 'version = \"1.0.0\"' >Cargo.toml \
             && echo '#' >ci/release-results \
             && touch src/a sim/a docs/README.md chaos/profiles/a.toml",
            env!("CARGO_MANIFEST_DIR")
        ));
        repository.commit("true");
        repository.must(
            "ci/release-check --steps | awk '{ print $1, $2, \"passed 1 abc 2000 1.0.0\", $3 }' \
             >target/results && ci/release-check --export target/results",
        );
        repository.commit("true");
        repository
    }

    fn run(&self, script: &str) -> Output {
        let mut shell = Command::new("bash");
        shell.args(["-euc", script]).current_dir(&self.0);
        shell.env("RELEASE_CHECK_DIR", self.0.join("target/local")).output().expect("bash runs")
    }

    #[track_caller]
    fn must(&self, script: &str) -> String {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn commit(&self, change: &str) {
        let options = "-c user.name=test -c user.email=test@localhost -c commit.gpgsign=false";
        self.must(&format!("{change} && git add --all && git {options} commit --quiet -m change"));
    }

    fn stale_parts(&self) -> Vec<String> {
        let output = self.run("ci/release-check --table");
        let table = String::from_utf8_lossy(&output.stdout);
        let stale = table.lines().filter(|row| row.contains(" stale "));
        let parts: Vec<_> = stale.filter_map(|row| row.split(' ').nth(1)).map(Into::into).collect();
        assert_eq!(output.status.success(), parts.is_empty(), "{output:?}");
        parts
    }

    #[track_caller]
    fn assert_stale(&self, stale: &str, still_passed: &str) {
        let parts = self.stale_parts();
        let is_stale = |part| parts.iter().any(|it| it == part);
        assert!(is_stale(stale) && !is_stale(still_passed), "{parts:?}");
    }
}

#[test]
fn a_pass_counts_only_while_the_product_and_its_tests_have_the_same_content() {
    let repository = Repository::checked("release-check-content");
    repository.commit("echo 'More prose.' >>docs/README.md");
    assert!(repository.stale_parts().is_empty());

    repository.commit("echo true >>ci/kubernetes.sh");
    repository.assert_stale("kubernetes", "recipes");
    repository.commit("echo 'Run `ls`.' >>docs/README.md");
    repository.assert_stale("recipes", "simulation");
    repository.commit("echo changed >src/a");
    assert!(repository.stale_parts().contains(&"simulation".into()));
    repository.commit(": >src/a");
    // The product has the same content as before.
    repository.assert_stale("recipes", "simulation");

    repository.must("echo uncommitted >src/b");
    assert_eq!(repository.run("ci/release-check --table").status.code(), Some(2));
}

#[test]
fn a_pass_can_be_carried_over_a_change_but_not_into_another_version() {
    let repository = Repository::checked("release-check-carry-over");
    repository.commit("echo changed >src/a");
    assert!(repository.must("ci/release-check --carry-over plans").contains("abc (carried over)"));
    repository.assert_stale("simulation", "plans");

    repository.commit("echo 'version = \"1.0.1\"' >Cargo.toml");
    assert_eq!(repository.run("ci/release-check --carry-over plans").status.code(), Some(2));
}
