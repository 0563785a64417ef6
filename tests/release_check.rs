//! Tests that only a complete release check on the same commit lets `deploy/release` publish. Each
//! test has a small repository of its own, in which the steps and the uploads are simulated.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

/// Makes every step pass, unless `$VERDICT` has another verdict for the step `mutants`.
const STEPS: &str = r#"
prepare_release_build() { :; }
step() {
    local verdict=passed
    [[ $2 != mutants ]] || verdict=${VERDICT:-passed}
    ! should_run "$1" "$2" || echo "$1 $2 $verdict 1" >>"$logs/results"
    [[ $2 != mutants ]] || eval "${MEANWHILE:-}"
}
"#;

const COMMIT: &str = "git add --all && git -c user.name=test -c user.email=test@localhost \
                      -c commit.gpgsign=false commit --quiet -m change && git tag --force v1.0.0";

struct Repository(PathBuf);

impl Repository {
    fn new(name: &str) -> Self {
        let repository = Self(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name));
        let _ = fs::remove_dir_all(&repository.0);
        fs::create_dir_all(&repository.0).expect("the directory is writable");
        let source = env!("CARGO_MANIFEST_DIR");
        repository.must(&format!(
            "git init --quiet && mkdir -p deploy src target/bin && cp -R '{source}/ci' . \
             && cp '{source}/deploy/release' deploy && echo '{STEPS}' >>ci/steps.sh \
             && echo /target >.gitignore && echo 'version = \"1.0.0\"' >Cargo.toml \
             && printf '## 1.0.0\\nNews\\n' >CHANGELOG.md && touch src/a \
             && for name in docker cosign gh; do ln -s /bin/true target/bin/$name; done \
             && {COMMIT}"
        ));
        repository.build();
        repository
    }

    /// Leaves what the stages `packages` and `assemble` would.
    fn build(&self) {
        self.must(
            "mkdir -p target/publish/{built/any,site/v1.0.0} \
             && git rev-parse HEAD | tee target/publish/{built/any,site}/source \
             && touch target/publish/site/v1.0.0/{IMAGES,INSTALL.md}",
        );
    }

    fn run(&self, script: &str) -> Output {
        let mut shell = Command::new("bash");
        shell.args(["-euc", &format!("PATH=$PWD/target/bin:$PATH; {script}")]).current_dir(&self.0);
        shell.env_remove("CARGO_TARGET_DIR").env("XDG_CACHE_HOME", self.0.join("target"));
        shell.env("GITHUB_REPOSITORY", "test/test").env("GH_TOKEN", "none");
        shell.output().expect("bash runs")
    }

    #[track_caller]
    fn must(&self, script: &str) {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {output:?}");
    }

    #[track_caller]
    fn assert_refused(&self, reason: &str) {
        for stage in ["images", "assemble", "publish"] {
            let output = self.run(&format!("RELEASE_IMAGE=docker.io/a/b deploy/release {stage}"));
            assert_eq!(output.status.code(), Some(2), "{output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
        }
    }
}

const NOT_CHECKED: &str = "has not passed the release check";

#[test]
fn a_pass_counts_only_for_its_own_commit() {
    let repository = Repository::new("release-check-commit");
    repository.assert_refused(NOT_CHECKED);
    repository.must("ci/release-check && deploy/release publish");

    repository.must("echo changed >src/b");
    repository.assert_refused("uncommitted changes");
    assert_eq!(repository.run("ci/release-check").status.code(), Some(2));
    repository.must(COMMIT);
    repository.assert_refused(NOT_CHECKED);
    repository.must("ci/release-check");
    repository.assert_refused("was not built from this commit");
    repository.build();
    repository.must("deploy/release publish");

    // The files of a rehearsal say so.
    repository.must("echo RELEASE_IMAGE=10.0.0.1:5000/a >>target/publish/site/source");
    assert_eq!(repository.run("deploy/release publish").status.code(), Some(2));
}

#[test]
fn a_partial_check_is_no_pass() {
    let repository = Repository::new("release-check-partial");
    for (command, code) in [
        ("VERDICT=FAILED ci/release-check", 1),
        ("VERDICT=impossible ci/release-check", 3),
        ("MEANWHILE=exit ci/release-check", 1),
        ("MEANWHILE='touch src/b' ci/release-check", 2),
        ("ci/release-check gate", 0),
    ] {
        repository.must("ci/release-check");
        assert_eq!(repository.run(command).status.code(), Some(code), "{command}");
        repository.must("rm -f src/b");
        repository.assert_refused(NOT_CHECKED);
    }
}
