//! Tests of the subcommands that need no running cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use harness::{Directory, assert_contains, exits_with, give_to_nodes, printed, program};

/// Runs the program, which has to end with this exit code. Returns what it prints.
#[track_caller]
fn run(code: i32, arguments: &[&str]) -> String {
    exits_with(code, &mut program(arguments.iter().copied()))
}

fn read(file: &str) -> String {
    fs::read_to_string(file).expect("the file was written")
}

fn replace_in(file: &str, old: &str, new: &str) {
    fs::write(file, read(file).replace(old, new)).expect("the file can be written");
}

/// Creates the password file, and changes its path in the configuration.
fn create_secret(directory: &Directory, file: &str) {
    replace_in(file, "/etc/pg_replica/tls/secret", &directory.secret());
}

#[test]
fn version_prints_the_version_of_the_package() {
    let text = run(0, &["version"]);
    assert!(text.starts_with(concat!("pg_replica ", env!("CARGO_PKG_VERSION"), "\n")), "{text}");
}

#[test]
fn the_scenario_that_the_help_names_exists() {
    let text = run(0, &["--help"]);
    let command =
        text.lines().find_map(|line| line.trim().strip_prefix("cargo run -p sim -- run "));
    let scenario = command.and_then(|rest| rest.split(' ').next()).expect("a command to copy");
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    assert!(root.join(scenario).exists(), "{scenario} does not exist");
}

#[test]
fn without_a_command_pg_replica_prints_the_help_and_node_starts_the_demo() {
    let help = run(0, &["--help"]);
    assert_eq!(run(0, &[]), help);
    // The demo cannot create its directory there, so it ends at once.
    let node_as = |name: &str| {
        let mut node = Command::new(env!("CARGO_BIN_EXE_node"));
        node.arg0(name).env("TMPDIR", "/dev/null/tmp");
        node
    };
    let demo = printed(node_as("target/debug/node").arg("demo"));
    assert_ne!(demo, help);
    let without_digits = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");
    assert_eq!(without_digits(&printed(&mut node_as("target/debug/node"))), without_digits(&demo));
    assert_eq!(printed(&mut node_as("/usr/bin/pg_replica")), help);
}

#[test]
fn packages_get_man_pages_of_the_visible_commands_and_completions() {
    let directory = Directory::on_disk();
    run(0, &["package-files", &directory.path("out")]);
    let read = |file: &str| fs::read_to_string(directory.path(&format!("out/{file}")));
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
    run(2, &["serve"]);
}

#[test]
fn init_writes_a_valid_configuration_and_does_not_overwrite_it() {
    let directory = Directory::on_disk();
    let file = directory.path("node.toml");
    run(0, &["init", "--cluster", "shop", "--member", "2", "--output", &file]);
    let text = read(&file);
    assert_contains(&run(2, &["init", "--output", &file]), "already exists and was not changed");
    assert_eq!(read(&file), text);
    create_secret(&directory, &file);
    let checked = run(0, &["check", "--config", &file]);
    for part in ["is valid", "shop, initial members n1", "n2, with PostgreSQL", "127.0.0.1:7402"] {
        assert_contains(&checked, part);
    }
}

#[test]
fn init_gives_a_member_that_joins_a_new_number_and_the_settings_of_the_others() {
    let directory = Directory::on_disk();
    let cluster = directory.path("cluster");
    let init = |code, words: &str| {
        exits_with(code, program(["init", "--dir", &cluster]).args(words.split(' ')))
    };
    init(2, "--join --hosts db3");
    init(0, "--cluster shop --hosts a=10.0.0.1,b.example.org,db3 --clients 10.0.0.0/8");
    let file = format!("{cluster}/db3/pg_replica.toml");
    replace_in(&file, "# shared_buffers = \"256MB\"", "pg_replica.drain_timeout = 9");
    for number in [4, 5] {
        init(0, "--join --hosts db3=10.0.0.4");
        let own = [format!("\nmember = {number}\n"), format!("/tls/n{number}.key")];
        let others =
            ["\njoin = true", "\"shop\"", "10.0.0.0/8", "drain_timeout\" = 9", "\"10.0.0.4:7400"];
        for part in own.iter().map(String::as_str).chain(others) {
            assert_contains(&read(&file), part);
        }
    }
    for name in ["a", "b", "db3/tls/n5.crt", "db3.before-4/tls/n3.crt"] {
        assert!(PathBuf::from(&cluster).join(name).exists(), "{name}");
    }
}

#[test]
fn init_writes_nothing_for_invalid_arguments() {
    let directory = Directory::on_disk();
    let file = directory.path("node.toml");
    let invalid: [&[&str]; 4] = [
        &["--cluster", "My Shop"],
        &["--hosts", "db1,db2"],
        &["--member", "0"],
        &["--member", "4", "--hosts", "db1,db2,db3"],
    ];
    for arguments in invalid {
        run(2, &[&["init", "--output", &file], arguments].concat());
        assert!(!PathBuf::from(&file).exists());
    }
}

#[test]
fn check_names_the_line_of_an_error() {
    let directory = Directory::on_disk();
    let file = directory.path("node.toml");
    run(0, &["init", "--output", &file]);
    let line = read(&file).lines().position(|line| line == "member = 1").expect("its line") + 1;
    replace_in(&file, "member = 1", "member = \"one\"");
    let text = run(2, &["check", "--config", &file]);
    assert!(text.starts_with(&format!("{file}:{line}:1: `member`")), "{text}");
    assert_contains(&run(2, &["check", "--config", "/nowhere/node.toml"]), "pg_replica init");
}

#[test]
fn environment_variables_and_set_override_the_file() {
    let directory = Directory::on_disk();
    let file = directory.path("node.toml");
    run(0, &["init", "--output", &file]);
    create_secret(&directory, &file);
    let mut check = program(["check", "--set", "settings.failover_timeout_ms=4000"]);
    check.env("PG_REPLICA_CONFIG", &file).env("PG_REPLICA_POSTGRES_DATA_DIR", "/elsewhere");
    let text = printed(&mut check);
    for part in [
        "/elsewhere at 127.0.0.1:5433",
        "failover timeout 4000 ms",
        "postgres.data_dir, by environment variable PG_REPLICA_POSTGRES_DATA_DIR",
        "settings.failover_timeout_ms, by --set settings.failover_timeout_ms",
    ] {
        assert_contains(&text, part);
    }
}

#[test]
fn the_certificates_of_certs_are_accepted_by_check() {
    let directory = Directory::on_disk();
    let (file, certs) = (directory.path("node.toml"), directory.path("tls"));
    run(0, &["init", "--output", &file, "--hosts", "10.0.0.1,10.0.0.2,10.0.0.3"]);
    replace_in(&file, "/etc/pg_replica/tls", &certs);
    assert_contains(&run(2, &["check", "--config", &file]), "pg_replica certs --cluster main");
    let make = |code, words: &str| {
        let mut command = program(["certs", "--cluster", "main", "--dir", &certs]);
        exits_with(code, command.args(words.split(' ')))
    };
    make(0, "--members 1,2 --hosts 1=db1.example.org,10.0.0.9");
    give_to_nodes(certs.as_ref());
    run(0, &["check", "--config", &file]);
    let later = make(0, "--members 1,3");
    assert!(later.contains("kept  ") && later.contains("created  "), "{later}");
    let mode =
        fs::metadata(directory.path("tls/n3.key")).expect("the key exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o640);
    make(2, "--members 1 --hosts 7=db7");
}

#[test]
fn a_guard_without_a_node_exits() {
    let directory = Directory::on_disk();
    let socket = directory.path("guard.sock");
    let data = directory.path("data");
    // With `--with-node` the guard exits if no node connects.
    run(0, &["guard", "--socket", &socket, "--data", &data, "--with-node"]);
    let text = run(1, &["guard", "--socket", "/nowhere/guard.sock", "--data", &data]);
    assert_contains(&text, "guard: ");
}
