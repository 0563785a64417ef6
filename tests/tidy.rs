//! Enforces source tree rules that the compiler cannot check: which module may use what, how long
//! files may get, which words are retired, and whether references in the documentation are valid.
//!
//! These tests read the source files and documents as text.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, iter};

use pg_replica_protocol::rules::Mutant;
use sim_core::scenario::mutant_name;

const LINES_MAX: usize = 700;
const COLUMNS_MAX: usize = 100;

/// A source file: its path from the root, its text, and its code without comments and strings.
struct Source {
    path: String,
    text: String,
    code: String,
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Every file below `directory` with this ending, in order. The directory must exist: after a move,
/// a rule would otherwise check nothing, and pass.
fn files(directory: &str, ending: &str) -> Vec<String> {
    fn walk(directory: &Path, found: &mut Vec<PathBuf>) {
        let entries = fs::read_dir(directory);
        for entry in entries.unwrap_or_else(|error| panic!("{}: {error}", directory.display())) {
            let path = entry.expect("a readable entry").path();
            if path.is_dir() { walk(&path, found) } else { found.push(path) }
        }
    }
    let mut found = Vec::new();
    walk(&root().join(directory), &mut found);
    let mut paths: Vec<String> = found
        .iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == ending))
        .map(|path| path.strip_prefix(root()).expect("below the root").display().to_string())
        .collect();
    paths.sort();
    paths
}

fn sources(directory: &str) -> Vec<Source> {
    files(directory, "rs")
        .into_iter()
        .map(|path| {
            let text = read(&path);
            let code = code_of(&text);
            Source { path, text, code }
        })
        .collect()
}

fn all_sources() -> Vec<Source> {
    ["src", "sim", "chaos", "tests"].iter().flat_map(|directory| sources(directory)).collect()
}

/// The text without line comments and without what stands in string literals.
fn code_of(text: &str) -> String {
    let mut code = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(['/', '"', '\'']) {
        code.push_str(&rest[..at]);
        rest = &rest[at..];
        if rest.starts_with("//") {
            rest = rest.find('\n').map_or("", |end| &rest[end..]);
        } else if let Some(raw) = code.ends_with('#').then(|| rest.find("\"#")).flatten() {
            rest = &rest[raw + 2..];
        } else if rest.starts_with('"') {
            rest = &rest[string_length(rest)..];
        } else if rest.starts_with("'\"'") || rest.starts_with("'\\\"'") {
            rest = &rest[rest[1..].find('\'').map_or(1, |end| end + 2)..];
        } else {
            code.push_str(&rest[..1]);
            rest = &rest[1..];
        }
    }
    code.push_str(rest);
    code
}

/// How long the literal at the beginning of `text` is, quotes included.
fn string_length(text: &str) -> usize {
    let mut escaped = false;
    for (at, letter) in text.char_indices().skip(1) {
        if !escaped && letter == '"' {
            return at + 1;
        }
        escaped = letter == '\\' && !escaped;
    }
    text.len()
}

fn words(code: &str) -> BTreeSet<&str> {
    code.split(|letter: char| !letter.is_alphanumeric() && letter != '_').collect()
}

/// Whether the code names `crate_name::module`, alone or in a group of imports.
fn names(code: &str, crate_name: &str, module: &str) -> bool {
    let dense: String = code.chars().filter(|letter| !letter.is_whitespace()).collect();
    let path = format!("{crate_name}::{module}");
    let alone = dense.match_indices(&path).any(|(at, _)| {
        let next = dense[at + path.len()..].chars().next();
        next.is_none_or(|letter| !letter.is_alphanumeric() && letter != '_')
    });
    let group = format!("{crate_name}::{{");
    let grouped = dense.match_indices(&group).any(|(at, _)| {
        let inside = &dense[at + group.len()..];
        let end = inside.find(';').unwrap_or(inside.len());
        words(&inside[..end]).contains(module)
    });
    alone || grouped
}

#[track_caller]
fn assert_none(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}

#[test]
fn the_protocol_uses_no_runtime_clock_or_io() {
    let mut violations = Vec::new();
    for source in sources("src/protocol") {
        let words = words(&source.code);
        for word in ["async", "await", "Instant", "SystemTime"] {
            if words.contains(word) {
                violations.push(format!("{} names `{word}`", source.path));
            }
        }
        for module in ["net", "fs", "process", "thread", "env"] {
            if names(&source.code, "std", module) {
                violations.push(format!("{} names `std::{module}`", source.path));
            }
        }
    }
    assert_none("the protocol has no runtime, clock or IO", &violations);
}

/// The names in the table `[dependencies]` of a crate.
fn dependencies(directory: &str) -> Vec<String> {
    let manifest = read(&format!("{directory}/Cargo.toml"));
    let table = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let keys = table.take_while(|line| !line.starts_with('[')).filter(|line| line.contains('='));
    keys.filter_map(|line| line.split(['.', ' ']).next()).map(String::from).collect()
}

#[test]
fn the_crates_depend_only_on_those_below_them() {
    // None of these has IO, so the compiler keeps it out of the protocol.
    let pure = ["derive_more", "itertools", "serde", "serde_json", "strum", "thiserror", "time"];
    assert_eq!(dependencies("src/protocol"), pure);
    for directory in ["src/node", "sim/core", "sim"] {
        let used = dependencies(directory);
        assert!(used.contains(&"pg_replica_protocol".into()), "{directory}: {used:?}");
        for real in ["pg_replica_host", "pg_replica_cli"] {
            assert!(
                !used.contains(&real.into()),
                "{directory} runs in a simulation, {real} cannot"
            );
        }
    }
}

#[test]
fn the_modules_for_postgres_use_only_those_below_them() {
    let header = read("src/host/postgres/mod.rs");
    let items = header.lines().filter_map(|line| line.strip_prefix("//! - "));
    let layers: Vec<&str> = items.filter_map(|item| item.split('`').nth(1)).collect();
    assert!(layers.len() > 5, "the header lists the modules");
    let mut violations = Vec::new();
    for source in sources("src/host/postgres") {
        let path: Vec<&str> = source.path.split(['/', '.']).skip(3).collect();
        let Some(own) = layers.iter().position(|layer| *layer == path[0]) else { continue };
        let is_top_file = path.len() == 2 || path[1] == "mod";
        for higher in &layers[own + 1..] {
            let code = &source.code;
            if names(code, "postgres", higher) || (is_top_file && names(code, "super", higher)) {
                violations.push(format!("{} uses `{higher}`", source.path));
            }
        }
    }
    assert_none("src/host/postgres/mod.rs lists the modules from the lowest layer up", &violations);
}

/// The sources in `directories` whose paths begin with none of `exceptions`. Each of these must
/// exist.
fn sources_except(directories: &[&str], exceptions: &[&str]) -> Vec<Source> {
    for exception in exceptions {
        assert!(root().join(exception).exists(), "{exception} does not exist");
    }
    let all = directories.iter().flat_map(|directory| sources(directory));
    all.filter(|source| !exceptions.iter().any(|path| source.path.starts_with(path))).collect()
}

#[test]
fn only_the_runtime_uses_the_raft_library() {
    let violations: Vec<String> = sources_except(&["src"], &["src/node/runtime/"])
        .into_iter()
        .filter(|source| words(&source.code).contains("openraft"))
        .map(|source| format!("{} names `openraft`", source.path))
        .collect();
    assert_none("only these modules may use openraft", &violations);
}

#[test]
fn only_some_modules_use_the_operating_system() {
    // The rest also runs in the simulator, or decides without any IO.
    let allowed = [
        "src/events/",
        "src/node/certificate_authority.rs",
        "src/node/http/",
        "src/node/net/",
        "src/node/sockets.rs",
        "src/node/api/fixtures.rs",
        "src/host/",
        "src/router/shell/",
        "src/cli/client.rs",
        "src/cli/commands/",
        "src/cli/config/args.rs",
        "src/cli/config/credentials.rs",
        "src/cli/config/files.rs",
        "src/cli/container/",
        "src/cli/demo/",
        "src/cli/screen/",
        "src/cli/service/",
        "src/bin/",
        "sim/src/bin/",
        "sim/src/tools/",
        "sim/core/src/scenario/read.rs",
        "sim/src/certificates.rs",
        "sim/core/src/world/canary.rs",
        // The time of turmoil is that of tokio.
        "sim/core/src/env/clock.rs",
    ];
    let mut violations = Vec::new();
    for source in sources_except(&["src", "sim/core/src", "sim/src"], &allowed) {
        let path = source.path.as_str();
        for (crate_name, modules) in
            [("tokio", ["net", "time", "process", "fs"]), ("std", ["net", "env", "process", "fs"])]
        {
            for module in modules {
                if names(&source.code, crate_name, module) {
                    violations.push(format!("{path} names `{crate_name}::{module}`"));
                }
            }
        }
    }
    assert_none("sockets, files, processes and timers are used through `env`", &violations);
}

#[test]
fn runs_against_real_servers_are_judged_by_their_records_alone() {
    let pure = [
        "chaos/src/verdict/mod.rs",
        "chaos/src/verdict/leases.rs",
        "chaos/src/verdict/primaries.rs",
        "chaos/src/world/evidence.rs",
        "chaos/src/unsupported.rs",
    ];
    let mut violations = Vec::new();
    let rules = files("chaos/src/explore/rules", "rs");
    let more = ["chaos/src/slack.rs", "chaos/src/explore/record.rs"];
    for path in pure.into_iter().chain(more).chain(rules.iter().map(String::as_str)) {
        let code = code_of(&read(path));
        for crate_name in ["tokio", "std"] {
            for module in ["net", "time::Instant", "process", "fs", "env", "thread"] {
                if names(&code, crate_name, module) {
                    violations.push(format!("{path} names `{crate_name}::{module}`"));
                }
            }
        }
    }
    assert_none("the judgment uses what was recorded, and observes nothing itself", &violations);
}

#[test]
fn files_and_lines_are_short() {
    let mut violations = Vec::new();
    for source in all_sources() {
        let count = source.text.lines().count();
        if count > LINES_MAX {
            violations.push(format!("{} has {count} lines", source.path));
        }
        for (number, line) in source.text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > COLUMNS_MAX {
                violations.push(format!("{}:{} has {columns} columns", source.path, number + 1));
            }
        }
    }
    assert_none("700 lines and 100 columns", &violations);
}

#[test]
fn every_file_begins_with_a_module_header() {
    let bare: Vec<String> = ["src", "sim/core/src", "sim/src", "chaos/src"]
        .iter()
        .flat_map(|directory| sources(directory))
        .filter(|source| !source.text.starts_with("//!"))
        .map(|source| source.path)
        .collect();
    assert_none("a source file begins with `//!`", &bare);
}

#[test]
fn no_two_types_of_the_product_have_the_same_name() {
    let (mut first_in, mut violations) = (BTreeMap::new(), Vec::new());
    for source in sources("src").iter().filter(|source| !source.path.contains("/tests")) {
        let product = source.code.split("\nmod tests {").next().unwrap_or_default();
        let words: Vec<&str> = product.split([' ', '\n', '(', '<', ';', ':']).collect();
        for pair in words.windows(2).filter(|pair| ["struct", "enum", "trait"].contains(&pair[0])) {
            let name = pair[1].to_owned();
            if let Some(other) = first_in.insert(name.clone(), source.path.clone()) {
                violations.push(format!("`{name}` is in {other} and in {}", source.path));
            }
        }
    }
    assert!(first_in.contains_key("Agent"), "the search finds types");
    assert_none("one name means one type", &violations);
}

/// Words that readers did not understand or could not search for, and what to write instead. Each
/// also stands for longer words that begin with it.
const RETIRED: &[(&str, &str)] = &[
    ("anew", "again"),
    ("births", "the epochs of the timelines"),
    ("clearance", "the fencing proof"),
    ("copied afresh", "replaced by a base backup"),
    ("copied anew", "replaced by a base backup"),
    ("folder", "directory"),
    ("founder", "the first primary"),
    ("founding", "bootstrap"),
    ("genesis", "bootstrap"),
    ("handover", "switchover"),
    ("hearsay", "stale history"),
    ("incarnation", "store ID"),
    ("in vain", "without success"),
    ("its word is", "the member's report"),
    ("lets nobody in", "accepts no connections"),
    ("master", "primary, or Raft leader"),
    ("moved aside", "retained"),
    ("obedien", "in force"),
    ("obstacle", "blocker"),
    ("primacies", "epochs"),
    ("primacy", "the elected primary"),
    ("sabot", "mutant"),
    ("set aside", "retained"),
    ("takeover", "failover"),
    ("vacan", "without a primary"),
    ("vacat", "to end an epoch"),
    ("whoever", "who, or name the reader"),
];

/// Names that others chose: Patroni's settings and its health check, and an option of `ip link`.
const FOREIGN_WORDS: [&str; 3] = ["\"master", "/master", " master hub "];

#[test]
fn retired_words_do_not_come_back() {
    let directories = ["src", "sim", "chaos", "tests", "scenarios", "docs", "ci", ".ci"];
    let endings = ["rs", "toml", "md", "sh", "snap", "css"];
    let mut paths: Vec<String> =
        ["README.md", "ARCHITECTURE.md", "CHANGELOG.md"].map(String::from).into();
    for directory in directories {
        paths.extend(endings.iter().flat_map(|ending| files(directory, ending)));
    }
    let mut violations = Vec::new();
    for path in paths.iter().filter(|path| *path != "tests/tidy.rs") {
        for (number, line) in iter::once(path.as_str()).chain(read(path).lines()).enumerate() {
            let plain = FOREIGN_WORDS
                .iter()
                .fold(line.to_lowercase(), |rest, word| rest.replace(word, " "));
            let plain = format!(" {}", plain.replace(|c: char| !c.is_alphanumeric(), " "));
            for (retired, instead) in RETIRED {
                if plain.contains(&format!(" {retired}")) {
                    violations.push(format!("{path}:{number}: `{retired}`; write: {instead}"));
                }
            }
        }
    }
    assert_none("these words are retired", &violations);
}

#[test]
fn every_scenario_begins_with_its_claim() {
    let mut violations = Vec::new();
    for path in files("scenarios", "toml").into_iter().chain(files("chaos/profiles", "toml")) {
        let text = read(&path);
        let first = text.lines().find(|line| !line.trim().is_empty() && !line.starts_with('#'));
        if !first.is_some_and(|line| line.starts_with("claim = \"")) {
            violations.push(path);
        }
    }
    assert_none("the first key of a scenario is its claim", &violations);
}

#[test]
fn every_mutant_is_documented() {
    let safety = read("docs/internals/proof.md");
    let missing: Vec<String> = Mutant::ALL
        .iter()
        .map(|mutant| mutant_name(*mutant))
        .filter(|name| !safety.contains(&format!("`{name}`")))
        .collect();
    assert_none("docs/internals/proof.md lists every mutant", &missing);
}

#[test]
fn every_invariant_has_a_check_and_a_place_in_the_documents() {
    let safety = read("docs/internals/proof.md");
    let checks = files("sim/core/src/invariants", "rs");
    let mut violations = Vec::new();
    for number in 1..=12 {
        let prefix = format!("sim/core/src/invariants/i{number:02}_");
        let Some(check) = checks.iter().find(|path| path.starts_with(&prefix)) else {
            violations.push(format!("I{number} has no file"));
            continue;
        };
        let name = check.rsplit('/').next().expect("a path has a last part");
        if !safety.contains(name) || !safety.contains(&format!("**I{number} ")) {
            violations.push(format!("proof.md does not state I{number} or name {name}"));
        }
        if !read(check).starts_with(&format!("//! **I{number} ")) {
            violations.push(format!("{check} does not open with its invariant"));
        }
    }
    assert_none("an invariant's number leads to its check", &violations);
}

fn documents() -> Vec<String> {
    let top = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"];
    [files("docs", "md"), top.map(String::from).into()].concat()
}

#[test]
fn the_contents_list_every_page() {
    let (contents, mut pages) = (read("docs/README.md"), files("docs", "md"));
    pages.retain(|it| it != "docs/README.md" && !contents.contains(&it.replace("docs/", "](")));
    assert_none("the site has only the pages in docs/README.md", &pages);
}

#[test]
fn every_page_that_the_code_names_exists() {
    let mut violations = Vec::new();
    for source in all_sources() {
        let words = source.text.split(|it: char| !it.is_alphanumeric() && !"/-.".contains(it));
        for word in words.map(|it| it.trim_end_matches('.')) {
            if word.starts_with("docs/") && word.ends_with(".md") && !root().join(word).exists() {
                violations.push(format!("{} names {word}", source.path));
            }
        }
    }
    assert_none("messages and comments lead to pages that exist", &violations);
}

#[test]
fn every_path_that_the_documents_name_exists() {
    let mut violations = Vec::new();
    for document in documents() {
        let Ok(text) = fs::read_to_string(root().join(&document)) else { continue };
        for quoted in text.split('`').skip(1).step_by(2) {
            let starts = ["src/", "sim/", "scenarios/", "chaos/", "docs/", "tests/", "ci/"];
            let is_path = starts.iter().any(|start| quoted.starts_with(start))
                && !quoted.contains(['*', '<', ' ', '{', '…']);
            if is_path && !root().join(quoted).exists() {
                violations.push(format!("{document} names `{quoted}`"));
            }
        }
    }
    assert_none("a document names what exists", &violations);
}

/// Whether a document has a heading with this anchor, as GitHub derives it from the heading's text.
fn has_heading(document: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(document).unwrap_or_default();
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let kept = |letter: &char| letter.is_alphanumeric() || "-_".contains(*letter);
        heading.chars().filter(kept).eq(anchor.chars())
    })
}

#[test]
fn every_link_of_the_documents_leads_somewhere() {
    let mut violations = Vec::new();
    for document in documents() {
        let text = read(&document);
        let directory = root().join(&document).parent().expect("a file has a directory").to_owned();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target =
                if file.is_empty() { root().join(&document) } else { directory.join(file) };
            // The manual's site gets a copy of each linked file, which cannot be a directory.
            let exists =
                if document.starts_with("docs/") { target.is_file() } else { target.exists() };
            let leads = exists && (heading.is_empty() || has_heading(&target, heading));
            if !link.contains("://") && !leads {
                violations.push(format!("{document} links to {link}"));
            }
        }
    }
    assert_none("a link leads somewhere", &violations);
}

/// The cells of the rows of the table whose head begins so.
fn table(text: &str, head: &str) -> Vec<Vec<String>> {
    let rows = text.lines().skip_while(|line| !line.starts_with(head)).skip(2);
    let cells = |row: &str| row.trim_matches('|').split('|').map(|c| c.trim().into()).collect();
    rows.take_while(|line| line.starts_with('|')).map(cells).collect()
}

#[test]
fn every_promise_has_a_scenario() {
    let promises = table(&read("docs/internals/proof.md"), "| fault | quorum-sync |");
    assert!(!promises.is_empty(), "docs/internals/proof.md has no table of the guarantee");
    let mut violations = Vec::new();
    for row in &promises {
        for (column, cell) in row.iter().enumerate().skip(1) {
            if cell != "—" && !cell.contains("](../../scenarios/") {
                violations.push(format!("{}, column {column}", row[0]));
            }
        }
    }
    assert_none("a scenario checks each promise", &violations);
}

#[test]
fn every_promise_of_security_names_a_test_that_exists() {
    let promises = table(&read("SECURITY.md"), "| promise | tests |");
    assert!(!promises.is_empty(), "SECURITY.md has no table of promises");
    let paths = [files("src", "rs"), files("tests", "rs"), files("chaos/actions", "toml")].concat();
    let paths = paths.iter().map(String::as_str).chain(["ci/tests/recipes", "ci/ansible-tour.sh"]);
    let all: String = paths.map(read).collect();
    let exists = |name: &str| {
        let forms = [format!("fn {name}("), format!("\n[{name}]\n"), format!("expect \"{name}\"")];
        forms.iter().any(|form| all.contains(form))
    };
    let is_tested = |row: &Vec<String>| row[1].split(", ").all(|it| exists(it.trim_matches('`')));
    let untested = promises.into_iter().filter(|row| !is_tested(row)).map(|row| row.join(" "));
    assert_none("each promise of SECURITY.md names its tests", &untested.collect::<Vec<_>>());
}

#[test]
fn the_first_documents_exist_and_name_the_first_commands() {
    let needed = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "LICENSE", "docs/README.md"];
    let missing: Vec<String> =
        needed.iter().filter(|path| !root().join(path).exists()).map(ToString::to_string).collect();
    assert_none("a newcomer needs these files", &missing);
    let readme = read("README.md");
    for command in ["cargo run --bin node", "cargo test --features sim"] {
        assert!(readme.contains(command), "README.md does not tell `{command}`");
    }
    assert!(read("ci/check").contains(" cargo test --features sim "), "the gate runs it, too");
    assert!(read("docs/internals/testing.md").contains("cargo run -p sim -- run "));
    assert!(read("CONTRIBUTING.md").contains("ci/check"));
}

#[test]
fn comments_strings_and_grouped_imports_are_recognized() {
    let code = code_of("use std::{fs, io}; // tokio\nlet a = \"tokio \\\" async\"; let b = '\"';");
    assert!(names(&code, "std", "fs") && !names(&code, "std", "net"));
    assert!(!words(&code).contains("tokio") && !words(&code).contains("async"));
    assert!(words(&code).contains("b"));
    assert!(names("use std :: net::TcpStream;", "std", "net"));
    assert!(!names("use std::network;", "std", "net"));
}
