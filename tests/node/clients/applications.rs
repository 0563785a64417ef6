//! Runs the applications in `tests/drivers`, and compares the outcomes they saw with the database
//! contents.
//!
//! An application prints one line for each transaction: the time in milliseconds, the number of its
//! row, and `ok`, an SQLSTATE or `closed`.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use harness::{Background, Cluster, LIMIT, exits_with, source_path, tools, within};

/// The heading of the table whose rows are [`Verdict`]s.
pub(crate) const HEADING: &str = "| driver | commits | 40001 | other errors | of these, committed \
    | wrong answers | mean pause | longest pause |\n|---|---|---|---|---|---|---|---|";

/// Four drivers, all with their default settings.
pub(crate) const DRIVERS: [&str; 4] = ["psycopg", "asyncpg", "node-postgres", "jdbc"];
/// Three frameworks and a job queue, with the retry loops of `docs/applications/frameworks.md`.
pub(crate) const FRAMEWORKS: [&str; 4] = ["django", "sqlalchemy", "rails", "pg-boss"];

/// Installs all of them. `None` means that the test is skipped.
pub(crate) fn install(cluster: &Cluster) -> Option<()> {
    tools::debian(&[
        "python3-psycopg",
        "python3-asyncpg",
        "default-jdk-headless",
        "libpostgresql-jdbc-java",
        "libhikaricp-java",
        "python3-django",
        "python3-sqlalchemy",
        "python3-psycopg2",
        "ruby-activerecord",
        "ruby-pg",
    ])?;
    if Command::new("npm").arg("--version").output().is_err() {
        tools::debian(&["npm"])?;
    }
    let directory = &cluster.directory;
    let mut npm = Command::new("npm");
    exits_with(
        0,
        npm.args(["install", "--silent", "--prefix", &directory.path(""), "pg", "pg-boss@10"]),
    );
    directory.write("retry_django.py", &documented_code("Django"));
    directory.write("retry_sqlalchemy.py", &documented_code("SQLAlchemy"));
    directory.write("retry_rails.rb", &documented_code("Rails"));
    let queue = fs::read_to_string(source_path("tests/drivers/queue.js")).expect("it exists");
    directory.write("queue.js", &(documented_code("Job queues") + &queue));
    Some(())
}

/// The code below a heading of `docs/applications/frameworks.md`.
fn documented_code(heading: &str) -> String {
    let page = include_str!("../../../docs/applications/frameworks.md");
    let section = page.split("\n## ").find(|it| it.lines().next() == Some(heading)).expect(heading);
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| Some(block.split_once('\n')?.1)).collect()
}

fn command_for(name: &str, cluster: &Cluster, url: &str) -> Command {
    let generated = cluster.directory.path("");
    let source = |file: &str| source_path("tests/drivers").join(file).display().to_string();
    let words = match name {
        "node-postgres" => vec!["node".into(), source("app.js"), url.into()],
        "pg-boss" => vec!["node".into(), cluster.directory.path("queue.js"), url.into()],
        "rails" => {
            vec!["/usr/bin/ruby".into(), format!("-I{generated}"), source("app.rb"), url.into()]
        }
        "jdbc" => {
            let jars = ["postgresql", "HikariCP", "slf4j-api"]
                .map(|it| format!("/usr/share/java/{it}.jar"));
            let (_, server) = url.split_once('@').expect("the URL has a user");
            let url = format!("jdbc:postgresql://{server}?user=app&password=app");
            vec!["java".into(), "-cp".into(), jars.join(":"), source("App.java"), url]
        }
        _ => vec!["/usr/bin/python3".into(), source("app.py"), name.into(), url.into()],
    };
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env("PYTHONPATH", &generated);
    command.env("NODE_PATH", cluster.directory.path("node_modules"));
    command
}

fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970");
    since_epoch.as_millis().try_into().expect("it fits")
}

/// One line of an application.
struct Answer {
    at_ms: u64,
    row: u64,
    result: String,
}

fn answers(output: &str) -> Vec<Answer> {
    let parse = |line: &str| {
        let [at_ms, row, result] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(Answer { at_ms: at_ms.parse().ok()?, row: row.parse().ok()?, result: result.into() })
    };
    output.lines().filter_map(parse).collect()
}

/// Applications that are writing.
pub(crate) struct Applications {
    running: Vec<(&'static str, Background)>,
    url: String,
    fault_times_ms: Vec<u64>,
}

impl Applications {
    pub(crate) fn start(cluster: &Cluster, names: [&'static str; 4], url: &str) -> Self {
        let create = "drop table if exists told; create table told (app text, number bigint)";
        cluster.try_psql_at(url, create).expect(create);
        let start = |name| (name, cluster.background(name, &mut command_for(name, cluster, url)));
        let running = names.into_iter().map(start).collect();
        let applications = Self { running, url: url.into(), fault_times_ms: Vec::new() };
        applications.await_commits_after(0);
        applications
    }

    /// Injects a fault, and waits until every application has committed again.
    pub(crate) fn survive(&mut self, fault: impl FnOnce()) {
        // A commit that was acknowledged just before the fault may be printed a little later.
        const GRACE_MS: u64 = 200;
        self.fault_times_ms.push(now_ms());
        fault();
        self.await_commits_after(now_ms() + GRACE_MS);
    }

    fn await_commits_after(&self, time_ms: u64) {
        for (name, process) in &self.running {
            within(LIMIT, &format!("{name} commits"), || {
                let last = answers(&process.output()).pop();
                last.is_some_and(|answer| answer.result == "ok" && answer.at_ms > time_ms)
            });
        }
    }

    /// Stops the applications, and compares what they were told with the table.
    pub(crate) fn finish(self, cluster: &Cluster) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        for (name, mut process) in self.running {
            assert!(process.is_running(), "{name} has exited");
            let answers = answers(&process.output());
            drop(process);
            let query = format!("select number from told where app = '{name}'");
            let rows = cluster.try_psql_at(&self.url, &query).expect("the table can be read");
            let stored: Vec<u64> = rows.lines().map(|row| row.parse().expect("a number")).collect();
            verdicts.push(Verdict::of(name, &answers, &stored, &self.fault_times_ms));
        }
        verdicts
    }
}

/// What one application experienced.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    name: &'static str,
    commits: usize,
    /// The errors `40001`, which say that the transaction did not commit and can be retried.
    pub(crate) retryable: usize,
    pub(crate) other_errors: Vec<String>,
    committed_despite_an_error: usize,
    /// Rows that are stored twice, are missing after `ok`, or exist after `40001`.
    pub(crate) wrong_answers: usize,
    /// For each fault, the longest time between two commits until the next fault.
    pauses_ms: Vec<u64>,
}

impl Verdict {
    fn of(name: &'static str, answers: &[Answer], stored: &[u64], faults_ms: &[u64]) -> Self {
        let distinct = BTreeSet::from_iter(stored);
        let mut verdict = Self {
            name,
            wrong_answers: stored.len() - distinct.len(),
            pauses_ms: vec![0; faults_ms.len()],
            ..Self::default()
        };
        let mut previous_commit_ms = None;
        for answer in answers {
            let is_stored = distinct.contains(&answer.row);
            match &*answer.result {
                "ok" => {
                    verdict.commits += 1;
                    verdict.wrong_answers += usize::from(!is_stored);
                    let fault = faults_ms.iter().rposition(|at_ms| *at_ms < answer.at_ms);
                    if let (Some(fault), Some(previous)) = (fault, previous_commit_ms) {
                        let longest = &mut verdict.pauses_ms[fault];
                        *longest = answer.at_ms.saturating_sub(previous).max(*longest);
                    }
                    previous_commit_ms = Some(answer.at_ms);
                }
                "40001" => {
                    verdict.retryable += 1;
                    verdict.wrong_answers += usize::from(is_stored);
                }
                other => {
                    verdict.other_errors.push(other.into());
                    verdict.committed_despite_an_error += usize::from(is_stored);
                }
            }
        }
        verdict
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, commits, retryable, committed_despite_an_error, wrong_answers, .. } = self;
        let mean_ms = self.pauses_ms.iter().sum::<u64>() / self.pauses_ms.len().max(1) as u64;
        write!(
            f,
            "| {name} | {commits} | {retryable} | {} {:?} | {committed_despite_an_error} \
             | {wrong_answers} | {mean_ms} ms | {} ms |",
            self.other_errors.len(),
            BTreeSet::from_iter(&self.other_errors),
            self.pauses_ms.iter().max().unwrap_or(&0)
        )
    }
}

#[test]
fn a_lost_a_repeated_and_a_supposedly_failed_commit_are_wrong_answers() {
    let told = answers("10 1 ok\n20 2 40001\nsome noise\n30 3 closed\n900 4 ok\n");
    let wrong_answers = |stored: &[u64]| Verdict::of("app", &told, stored, &[15]).wrong_answers;
    assert_eq!(wrong_answers(&[1, 3, 4]), 0);
    assert_eq!(wrong_answers(&[1]), 1);
    assert_eq!(wrong_answers(&[1, 1, 4]), 1);
    assert_eq!(wrong_answers(&[1, 2, 4]), 1);
    assert_eq!(Verdict::of("app", &told, &[], &[15]).pauses_ms, [890]);
}
