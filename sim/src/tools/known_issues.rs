//! Recognizes failures that have been saved as known issues, so that random runs do not fail on
//! them again. Each saved file has a comment `# Expected failure: TEXT` for every violation.

use std::fmt::Display;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use crate::scenario::BadInput;

const MARKER: &str = "# Expected failure:";

/// The saved files, each with its expected failures.
#[derive(Debug, Default)]
pub struct KnownIssues(Vec<(String, Vec<String>)>);

impl KnownIssues {
    /// Reads the TOML files in a directory. It may be missing, because Git does not keep an empty
    /// directory.
    pub fn read(directory: Option<&Path>) -> Result<Self, BadInput> {
        let Some(directory) = directory else { return Ok(Self::default()) };
        let unreadable = |path: &Path, error| {
            BadInput::about(&path.display().to_string(), format!("cannot be read: {error}"))
        };
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(unreadable(directory, error)),
        };
        let mut issues = Vec::new();
        for path in entries.flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|extension| extension == "toml") {
                let text = fs::read_to_string(&path).map_err(|error| unreadable(&path, error))?;
                issues.push((path.display().to_string(), expected_failures(&text)));
            }
        }
        issues.sort();
        Ok(Self(issues))
    }

    /// Returns the file of the issue that accounts for all these violations, if there is one.
    #[must_use]
    pub fn explain(&self, violations: &[impl Display]) -> Option<&str> {
        if violations.is_empty() {
            return None;
        }
        let violations: Vec<String> = violations.iter().map(ToString::to_string).collect();
        let accounts_for_all = |expected: &[String]| {
            violations.iter().all(|violation| expected.iter().any(|text| violation.contains(text)))
        };
        let (file, _) = self.0.iter().find(|(_, expected)| accounts_for_all(expected))?;
        Some(file)
    }
}

fn expected_failures(text: &str) -> Vec<String> {
    let expected = text.lines().filter_map(|line| line.strip_prefix(MARKER)).map(str::trim);
    expected.filter(|text| !text.is_empty()).map(Into::into).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issue_explains_a_run_only_if_it_accounts_for_every_violation() {
        let text = "# Expected failure: too slow\n# Expected failure:\nseed = 1\n";
        let issues = KnownIssues(vec![("slow.toml".into(), expected_failures(text))]);
        assert_eq!(issues.explain(&["R1: it was too slow"]), Some("slow.toml"));
        assert_eq!(issues.explain(&["R1: it was too slow", "R3: a row was lost"]), None);
        assert_eq!(issues.explain(&[""; 0]), None);
    }
}
