//! The benchmark's results directory, which holds one line per trial and the summary table.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::Command;

use derive_more::Display;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::figures::Measurements;
use super::{Selection, Trial, table};
use crate::runner::{Ending, Report};

const RESULTS: &str = "results.jsonl";
const FAILED_TRIALS: &str = "void.jsonl";
const TABLE: &str = "table.txt";

/// Increased with every change to what a trial does or measures. Trials of another version are run
/// again, and are in no table.
const HARNESS_VERSION: u32 = 4;

/// The directory. It is shown as its file with the results.
#[derive(Debug, Display)]
#[display("{}", path.join(RESULTS).display())]
pub struct ResultDirectory {
    path: PathBuf,
    /// The commit from which the programs were built, judging by the current directory.
    commit: String,
}

/// A line about one trial.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Line<T> {
    #[serde(flatten)]
    pub(super) trial: Trial,
    /// See [`HARNESS_VERSION`].
    harness: u32,
    pub(super) commit: String,
    #[serde(flatten)]
    pub(super) outcome: T,
}

/// Why a trial has no result. It is run again next time.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) why: String,
}

impl<T> Line<T> {
    pub(super) fn new(trial: Trial, commit: &str, outcome: T) -> Self {
        Self { trial, harness: HARNESS_VERSION, commit: commit.to_owned(), outcome }
    }
}

impl ResultDirectory {
    /// The directory at this path. It is created with the first result.
    pub fn new(path: PathBuf) -> Self {
        Self { path, commit: commit() }
    }

    /// The trials that have no result here.
    pub fn missing(&self, selection: &Selection) -> io::Result<Vec<Trial>> {
        let results = self.lines::<Measurements>(RESULTS)?;
        let done: BTreeSet<Trial> = results.iter().map(|line| line.trial).collect();
        Ok(selection.trials().filter(|trial| !done.contains(trial)).collect())
    }

    /// Adds the end of a trial to the directory and to its table.
    pub fn add(&self, trial: Trial, report: &Report) -> io::Result<()> {
        if let Ending::Broken(why) = &report.ending {
            self.append(FAILED_TRIALS, trial, Failure { why: why.clone() })?;
        } else {
            self.append(RESULTS, trial, Measurements::deserialize(&report.values)?)?;
        }
        self.write_table().map(drop)
    }

    /// Writes the table. Returns the number of results, and its file. Without any results, an
    /// existing table stays as it is.
    pub fn write_table(&self) -> io::Result<Option<(usize, PathBuf)>> {
        let (results, file) = (self.lines(RESULTS)?, self.path.join(TABLE));
        if results.is_empty() {
            return Ok(None);
        }
        fs::write(&file, table::write(&results, &self.lines(FAILED_TRIALS)?, &self.path))?;
        Ok(Some((results.len(), file)))
    }

    /// The lines of one of the files that were measured with the current version.
    fn lines<T: DeserializeOwned>(&self, name: &str) -> io::Result<Vec<Line<T>>> {
        let file = self.path.join(name);
        let text = if file.exists() { fs::read_to_string(&file)? } else { String::new() };
        let mut found = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let bad = |error: serde_json::Error| {
                io::Error::other(format!(
                    "{}:{number}: not a valid result: {error}; delete the line to run its trial \
                     again",
                    file.display()
                ))
            };
            let one: Value = serde_json::from_str(line).map_err(bad)?;
            if one["harness"] == HARNESS_VERSION {
                found.push(serde_json::from_value(one).map_err(bad)?);
            }
        }
        Ok(found)
    }

    fn append(&self, name: &str, trial: Trial, outcome: impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(&Line::new(trial, &self.commit, outcome))? + "\n";
        fs::create_dir_all(&self.path)?;
        let mut file =
            fs::OpenOptions::new().create(true).append(true).open(self.path.join(name))?;
        // One write per line, because half a line would break every later run.
        file.write_all(line.as_bytes())
    }
}

/// The current commit, marked if files outside of the benchmark's results have changed.
fn commit() -> String {
    let git = |arguments: &[&str]| {
        let asked = Command::new("git").args(arguments).output();
        let output = asked.ok().filter(|output| output.status.success());
        output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let head = git(&["rev-parse", "--short=10", "HEAD"]);
    let changed = git(&["status", "--porcelain", "--", ".", ":!docs/bench"]);
    match (head, changed) {
        (Some(head), Some(changed)) if changed.is_empty() => head,
        (Some(head), _) => format!("{head}-changed"),
        (None, _) => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Incident, Manager, Replication};
    use super::*;

    const TRIAL: Trial = Trial {
        runner: Manager::PatroniFastest,
        replication: Replication::Quorum,
        fault: Incident::OneWay,
        run: 2,
    };

    #[test]
    fn results_can_be_written_and_read_again() {
        let measurements = Measurements { outage: 1.25, lost: 3, ..Measurements::default() };
        let line = serde_json::to_string(&Line::new(TRIAL, "7accb67", measurements)).unwrap();
        assert!(line.contains("\"runner\":\"patroni-fastest\""), "{line}");
        let read = serde_json::from_str::<Line<Measurements>>;
        let back = read(&line).unwrap();
        assert_eq!((back.trial, back.outcome.lost), (TRIAL, 3));
        assert_eq!(TRIAL.plan().cluster.members().count(), 3);
        assert!(read(r#"{"runner":"patroni","run":1}"#).is_err());
    }

    #[test]
    fn results_of_another_harness_version_are_ignored() {
        let path = std::env::temp_dir().join(format!("chaos-race-{}", std::process::id()));
        let directory = ResultDirectory::new(path.clone());
        directory
            .add(TRIAL, &Ending::Broken("no server acknowledges writes".into()).into())
            .unwrap();
        let result = |harness| {
            let line = Line { harness, ..Line::new(TRIAL, "", Measurements::default()) };
            serde_json::to_string(&line).unwrap()
        };
        let before = r#"{"runner":"patroni","run":1}"#;
        let lines = [before, &result(HARNESS_VERSION - 1), &result(HARNESS_VERSION)].join("\n");
        fs::write(path.join(RESULTS), lines).unwrap();
        let done = directory.lines::<Measurements>(RESULTS);
        let broken = directory.lines::<Failure>(FAILED_TRIALS);
        fs::write(path.join(RESULTS), "no JSON\n").unwrap();
        let bad = directory.write_table().unwrap_err().to_string();
        fs::remove_dir_all(&path).unwrap();
        assert_eq!(done.unwrap().len(), 1);
        assert_eq!(broken.unwrap()[0].trial, TRIAL);
        assert!(bad.contains("results.jsonl:1: not a valid result"), "{bad}");
    }
}
