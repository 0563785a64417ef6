//! Every scenario and profile in the repository is valid and says what it proves.

use std::collections::BTreeSet;
use std::path::PathBuf;

use sim::scenario::{Document, files_of, read_file};

use super::support::root;

fn files(directory: &str) -> Vec<PathBuf> {
    let files = files_of(&[root().join(directory).to_string_lossy()]);
    files.expect("the directory is in the repository").into_iter().map(PathBuf::from).collect()
}

fn documents(directory: &str) -> Vec<Document> {
    let read = |path: &PathBuf| read_file(&path.to_string_lossy());
    let results: Vec<_> = files(directory).iter().map(read).collect();
    let wrong: Vec<String> = results
        .iter()
        .filter_map(|result| result.as_ref().err())
        .map(ToString::to_string)
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    results.into_iter().flatten().collect()
}

#[test]
fn every_scenario_is_valid_and_has_a_unique_claim() {
    let documents = documents("scenarios");
    assert!(documents.len() >= 185, "only {} scenarios", documents.len());
    let claims: BTreeSet<&str> =
        documents.iter().map(|document| document.base().claim.as_str()).collect();
    assert_eq!(claims.len(), documents.len(), "two scenarios have the same claim");
    // The files of a failed run are named after the scenario, without its directory.
    let names: BTreeSet<&str> = documents.iter().map(|it| it.base().name.as_str()).collect();
    assert_eq!(names.len(), documents.len(), "two scenarios have the same name");
    for document in &documents {
        let base = document.base();
        assert!(matches!(document, Document::Plan(_)), "{} is a profile", base.name);
        assert!(!base.events.is_empty(), "{} has no events", base.name);
        assert_eq!(base.seed, 0, "{} has to hold for every seed, so it names none", base.name);
    }
}

#[test]
fn every_scenario_for_a_mutant_is_named_after_it() {
    let documents = documents("scenarios/mutants");
    for (path, document) in files("scenarios/mutants").iter().zip(&documents) {
        let name = path.file_stem().expect("a file has a name").to_string_lossy();
        let mutant = sim::scenario::mutant_named(&name).expect("the name of a mutant");
        assert_eq!(document.base().mutant, Some(mutant), "{name} breaks another rule");
        assert!(document.base().expect.violation.is_some(), "{name} names no expected violation");
    }
}

#[test]
fn every_profile_is_valid_and_gives_one_plan_per_seed() {
    for document in documents("chaos/profiles") {
        let base = document.base();
        assert!(matches!(document, Document::Profile(_)), "{} is not a profile", base.name);
        for seed in 1..50 {
            assert_eq!(document.plan(seed), document.plan(seed), "{} {seed}", base.name);
        }
    }
}
