//! Tests of the subcommands that need no running cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use super::folder::{Folder, give_to_nodes};
use super::output_text;

fn run(arguments: &[&str]) -> Output {
    super::program(arguments.iter().copied()).output().expect("the program can be started")
}

/// Creates the password file, and changes its path in the configuration.
fn create_secret(folder: &Folder, file: &str) {
    let text = fs::read_to_string(file).expect("the file was written");
    let text = text.replace("/etc/pg_replica/tls/secret", &folder.secret());
    fs::write(file, text).expect("the file can be written");
}

#[test]
fn version_prints_the_version_of_the_package() {
    let output = run(&["version"]);
    let text = output_text(&output);
    assert!(output.status.success());
    assert!(text.starts_with(concat!("pg_replica ", env!("CARGO_PKG_VERSION"), "\n")), "{text}");
}

#[test]
fn the_scenario_that_the_help_names_exists() {
    let output = run(&["--help"]);
    assert!(output.status.success());
    let text = output_text(&output);
    let command =
        text.lines().find_map(|line| line.trim().strip_prefix("cargo run -p sim -- run "));
    let scenario = command.and_then(|rest| rest.split(' ').next()).expect("a command to copy");
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    assert!(root.join(scenario).exists(), "{scenario} does not exist");
}

#[test]
fn without_a_command_pg_replica_prints_the_help_and_node_starts_the_demo() {
    let help = output_text(&run(&["--help"]));
    let alone = run(&[]);
    assert!(alone.status.success());
    assert_eq!(output_text(&alone), help);
    // The demo cannot create its directory there, so it ends at once.
    let node_as = |name: &str| {
        let mut node = Command::new(env!("CARGO_BIN_EXE_node"));
        node.arg0(name).env("TMPDIR", "/dev/null/tmp");
        node
    };
    let text = |command: &mut Command| output_text(&command.output().expect("it was built"));
    let demo = text(node_as("target/debug/node").arg("demo"));
    assert_ne!(demo, help);
    let without_digits = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
    assert_eq!(without_digits(&text(&mut node_as("target/debug/node"))), without_digits(&demo));
    assert_eq!(text(&mut node_as("/usr/bin/pg_replica")), help);
}

#[test]
fn packages_get_man_pages_of_the_visible_commands_and_completions() {
    let folder = Folder::new("package-files");
    assert!(run(&["package-files", &folder.path("out")]).status.success());
    let read = |file: &str| fs::read_to_string(folder.path(&format!("out/{file}")));
    let manual = read("man1/pg_replica.1").expect("the program has a man page");
    let commands = manual.split_once("SUBCOMMANDS").expect("it lists the commands").1;
    assert!(commands.starts_with("\n.TP\npg_replica\\-status(1)"), "{manual}");
    assert!(read("man1/pg_replica-status.1").expect("status has one").contains("The epoch"));
    assert!(read("man1/pg_replica-guard.1").is_err());
    for file in ["pg_replica.bash", "pg_replica.fish", "_pg_replica"] {
        let completions = read(&format!("completions/{file}")).expect("the shell has completions");
        assert!(completions.contains("switchover"), "{file}");
    }
}

#[test]
fn an_unknown_subcommand_is_refused() {
    assert_eq!(run(&["serve"]).status.code(), Some(2));
}

#[test]
fn init_writes_a_valid_configuration_and_does_not_overwrite_it() {
    let folder = Folder::new("init");
    let file = folder.path("node.toml");
    let written = run(&["init", "--cluster", "shop", "--node", "2", "--output", &file]);
    assert!(written.status.success(), "{}", output_text(&written));
    let text = fs::read_to_string(&file).expect("the file was written");
    let again = run(&["init", "--output", &file]);
    assert_eq!(again.status.code(), Some(2));
    assert!(
        output_text(&again).contains("exists already and was not changed"),
        "{}",
        output_text(&again)
    );
    assert_eq!(fs::read_to_string(&file).expect("the file exists"), text);
    create_secret(&folder, &file);
    let checked = run(&["check", "--config", &file]);
    assert!(checked.status.success(), "{}", output_text(&checked));
    for part in ["is valid", "shop, initial members n1", "n2, with PostgreSQL", "127.0.0.1:7402"] {
        assert!(output_text(&checked).contains(part), "no {part} in: {}", output_text(&checked));
    }
}

#[test]
fn init_gives_a_member_that_joins_a_new_number_and_the_settings_of_the_others() {
    let folder = Folder::new("join");
    let cluster = folder.path("cluster");
    let init = |words: &str| {
        run(&Vec::from_iter(["init", "--dir", &cluster].into_iter().chain(words.split(' '))))
    };
    assert_eq!(init("--join --hosts db3").status.code(), Some(2));
    let first = init("--cluster shop --hosts a=10.0.0.1,b.example.org,db3 --clients 10.0.0.0/8");
    assert!(first.status.success(), "{}", output_text(&first));
    let file = format!("{cluster}/db3/pg_replica.toml");
    let text = || fs::read_to_string(&file).expect("the file was written");
    let changed = text().replace("# shared_buffers = \"256MB\"", "pg_replica.drain_timeout = 9");
    fs::write(&file, changed).expect("the file can be written");
    for number in [4, 5] {
        let joined = init("--join --hosts db3=10.0.0.4");
        assert!(joined.status.success(), "{}", output_text(&joined));
        let own = [format!("\nnode = {number}\n"), format!("/tls/n{number}.key")];
        let others =
            ["\njoin = true", "\"shop\"", "10.0.0.0/8", "drain_timeout\" = 9", "\"10.0.0.4:7400"];
        for part in own.iter().map(String::as_str).chain(others) {
            assert!(text().contains(part), "no {part} in: {}", text());
        }
    }
    for name in ["a", "b", "db3/tls/n5.crt", "db3.before-4/tls/n3.crt"] {
        assert!(PathBuf::from(&cluster).join(name).exists(), "{name}");
    }
}

#[test]
fn init_writes_nothing_for_invalid_arguments() {
    let folder = Folder::new("invalid");
    let file = folder.path("node.toml");
    let invalid: [&[&str]; 4] = [
        &["--cluster", "My Shop"],
        &["--hosts", "db1,db2"],
        &["--node", "0"],
        &["--node", "4", "--hosts", "db1,db2,db3"],
    ];
    for arguments in invalid {
        let output = run(&[&["init", "--output", &file], arguments].concat());
        assert_eq!(output.status.code(), Some(2), "{}", output_text(&output));
        assert!(!PathBuf::from(&file).exists());
    }
}

#[test]
fn check_names_the_line_of_an_error() {
    let folder = Folder::new("check");
    let file = folder.path("node.toml");
    assert!(run(&["init", "--output", &file]).status.success());
    let text = fs::read_to_string(&file).expect("the file was written");
    fs::write(&file, text.replace("node = 1", "node = \"one\"")).expect("the file can be written");
    let line = text.lines().position(|line| line == "node = 1").expect("its line") + 1;
    let output = run(&["check", "--config", &file]);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        output_text(&output).starts_with(&format!("{file}:{line}:1: `node`")),
        "{}",
        output_text(&output)
    );
    let output = run(&["check", "--config", "/nowhere/node.toml"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(output_text(&output).contains("pg_replica init"), "{}", output_text(&output));
}

#[test]
fn environment_variables_and_set_override_the_file() {
    let folder = Folder::new("above");
    let file = folder.path("node.toml");
    assert!(run(&["init", "--output", &file]).status.success());
    create_secret(&folder, &file);
    let output = super::program(["check", "--set", "settings.lease_ms=4000"])
        .env("PG_REPLICA_CONFIG", &file)
        .env("PG_REPLICA_POSTGRES_DATA_DIR", "/elsewhere")
        .output()
        .expect("the program can be started");
    for part in [
        "/elsewhere at 127.0.0.1:5433",
        "lease 4000 ms",
        "postgres.data_dir, by environment variable PG_REPLICA_POSTGRES_DATA_DIR",
        "settings.lease_ms, by --set settings.lease_ms",
    ] {
        assert!(output_text(&output).contains(part), "no {part} in: {}", output_text(&output));
    }
}

#[test]
fn the_certificates_of_certs_are_accepted_by_check() {
    let folder = Folder::new("certs");
    let (file, certs) = (folder.path("node.toml"), folder.path("tls"));
    let hosts = ["--hosts", "10.0.0.1,10.0.0.2,10.0.0.3"];
    assert!(run(&[&["init", "--output", &file], &hosts[..]].concat()).status.success());
    let text = fs::read_to_string(&file).expect("the file was written");
    fs::write(&file, text.replace("/etc/pg_replica/tls", &certs)).expect("the file can be written");
    let before = run(&["check", "--config", &file]);
    assert!(
        output_text(&before).contains("pg_replica certs --cluster main"),
        "{}",
        output_text(&before)
    );
    let make = ["certs", "--cluster", "main", "--out", &certs, "--nodes"];
    let made = run(&[&make[..], &["1,2", "--hosts", "1=db1.example.org,10.0.0.9"]].concat());
    assert!(made.status.success(), "{}", output_text(&made));
    give_to_nodes(certs.as_ref());
    let after = run(&["check", "--config", &file]);
    assert!(after.status.success(), "{}", output_text(&after));
    let later = run(&[&make[..], &["1,3"]].concat());
    assert!(
        output_text(&later).contains("kept  ") && output_text(&later).contains("created  "),
        "{}",
        output_text(&later)
    );
    let mode =
        fs::metadata(folder.path("tls/n3.key")).expect("the key exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o640);
    let wrong = run(&[&make[..], &["1", "--hosts", "7=db7"]].concat());
    assert_eq!(wrong.status.code(), Some(2));
}

#[test]
fn a_guard_without_a_node_exits() {
    let folder = Folder::new("guard");
    let socket = folder.path("guard.sock");
    let data = folder.path("data");
    // With `--with-node` the guard exits if no node connects.
    let output = run(&["guard", "--socket", &socket, "--data", &data, "--with-node"]);
    assert!(output.status.success(), "{}", output_text(&output));
    let output = run(&["guard", "--socket", "/nowhere/guard.sock", "--data", &data]);
    assert_eq!(output.status.code(), Some(1));
    assert!(output_text(&output).contains("guard: "), "{}", output_text(&output));
}
