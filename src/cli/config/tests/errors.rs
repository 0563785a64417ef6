//! Snapshot tests for invalid configurations. Each case shows the change made to `VALID`, the
//! reported location with its source line, and the error message.

use super::*;

/// Accumulates invalid configurations and their errors as snapshot text.
#[derive(Default)]
struct Errors(String);

impl Errors {
    /// Adds a case that replaces the first occurrence of `old` in `VALID`.
    #[track_caller]
    fn replace(self, old: &str, new: &str) -> Self {
        assert!(VALID.contains(old), "{old} is not in the valid configuration");
        let title =
            if new.is_empty() { format!("without {old}") } else { format!("{old} -> {new}") };
        self.text(&title, &VALID.replacen(old, new, 1))
    }

    /// Adds lines at the end of `VALID`.
    #[track_caller]
    fn append(self, lines: &str) -> Self {
        self.text(lines, &format!("{VALID}\n{lines}\n"))
    }

    /// Reads a whole file.
    #[track_caller]
    fn text(self, title: &str, text: &str) -> Self {
        let error = read_text(text).expect_err(title);
        let line = if let ConfigSource::Line { line, .. } = &error.set_at {
            text.lines().nth(line - 1).expect("a line")
        } else {
            ""
        };
        self.add(title, &error, line)
    }

    /// Reads `VALID` with an environment variable.
    #[track_caller]
    fn variable(self, name: &str, value: &str) -> Self {
        let title = format!("{name}={value}");
        let error = read_with(&[(name, value)], &[]).expect_err(&title);
        self.add(&title, &error, "")
    }

    /// Reads `VALID` with the option `--set`.
    #[track_caller]
    fn option(self, option: &str) -> Self {
        let error = read_with(&[], &[option]).expect_err(option);
        self.add(&format!("--set {option}"), &error, "")
    }

    #[track_caller]
    fn add(mut self, title: &str, error: &ConfigError, line: &str) -> Self {
        assert!(!error.to_string().contains('\n'), "more than one line: {error}");
        let title = title.replace("\n ->", " ->").trim_end().replace('\n', " | ");
        let line = if line.is_empty() { String::new() } else { format!("  {line}") };
        self.0 += &format!("{title}\n    {}{line}\n    {}\n\n", error.set_at, error.what);
        self
    }
}

#[test]
fn invalid_toml_is_refused_with_its_line() {
    let errors = Errors::default()
        .replace("member = 1", "member = ")
        .replace("[postgres]\n", "[postgres\n")
        .replace("member = 1", "member = 1\nmember = 2");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn an_unknown_key_is_refused_with_a_suggestion() {
    let errors = Errors::default()
        .replace("data_dir", "datadir")
        .replace("priority", "priorities")
        .replace("hba =", "pg_hba_file =")
        .replace("[postgres]", "[postgress]")
        .replace("[postgres]", "[etcd]")
        .replace("data_dir", "state_dir = \"/s\"\ndata_dir")
        .replace("[settings]\n", "[settings]\ninitdb_options = []\n")
        .replace("member = 1\n", "[member]\n")
        .replace("state_dir", "log = \"json\"\nstate_dir")
        .replace("[members.1]", "[[members]]");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn a_value_of_the_wrong_kind_is_refused_with_the_right_kind() {
    let errors = Errors::default()
        .replace("member = 1", "member = \"one\"")
        .replace("member = 1", "member = 0")
        .replace("lease_ms = 3000", "lease_ms = 2.5")
        .replace("lease_ms = 3000", "lease_ms = 99999999999999999999")
        .replace("priority = 50", "priority = -1")
        .replace("no_failover = true", "no_failover = \"yes\"")
        .replace("hba = [\"host all all 10.0.0.0/8 scram-sha-256\"]", "hba = [1]")
        .replace("cluster = \"main\"", "cluster = 2026-01-01")
        .replace("max_connections = 200", "max_connections = [1]")
        .replace("async", "sync")
        .replace("witness", "arbiter")
        .replace("/var/lib/pg_replica", "state")
        .replace("/var/lib/pg_replica", "/var/../x")
        .replace("\"/var/lib/pg_replica\"", "\"\"")
        .replace("127.0.0.1:7401", "127.0.0.1")
        .replace("\"host all all 10.0.0.0/8 scram-sha-256\"", "\"host a\\nhost b\"")
        .replace("\"256MB\"", "\"256MB\\nport = 1\"");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn a_missing_key_is_reported_with_the_line_to_add() {
    let errors = Errors::default()
        .text("an empty file", "")
        .replace("cluster = \"main\"\n", "")
        .replace("data_dir = \"/var/lib/postgresql/main\"\n", "")
        .replace("peers = \"127.0.0.1:7402\"\n", "")
        .replace("postgres = \"127.0.0.1:5434\"\n", "")
        .append("[tls]\nca = \"/t/ca.crt\"");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn names_of_clusters_and_numbers_of_members_are_checked() {
    let mut errors = Errors::default();
    let long = "a".repeat(41);
    for name in ["", "Main", "ma in", "main_1", "-main", "main-", "häuptling", long.as_str()] {
        errors = errors.replace("cluster = \"main\"", &format!("cluster = \"{name}\""));
    }
    for number in ["n1", "0", "01", "-1", "1000000", "99999999999"] {
        errors = errors.replace("[members.2]", &format!("[members.{number}]"));
    }
    insta::assert_snapshot!(errors.0);
}

#[test]
fn a_wrong_list_of_members_is_refused() {
    let top = "cluster = \"main\"\nmember = 4\nstate_dir = \"/s\"\n";
    let errors = Errors::default()
        .replace("member = 1", "member = 4")
        .text("no members", top)
        .text("join = true without members", &format!("{top}join = true\n"))
        .replace("[members.3]\nkind = \"witness\"\npeers = \"127.0.0.1:7403\"\n", "")
        .replace("postgres = \"127.0.0.1:5433\"\n", "postgres = \"h:1\"\nno_failover = true\n")
        .replace("kind = \"witness\"", "kind = \"witness\"\npostgres = \"127.0.0.1:1\"")
        .replace("member = 1", "member = 1\nadopt = \"one\"")
        .text(
            "adopt with join = true",
            &format!(
                "{top}join = true\nadopt = \"7\"\npostgres = {{ data_dir = \"/d\" }}\n\
                 members.4 = {{ peers = \"127.0.0.1:1\", postgres = \"127.0.0.1:2\" }}\n"
            ),
        );
    insta::assert_snapshot!(errors.0);
}

#[test]
fn an_address_that_is_used_twice_or_names_no_host_is_refused() {
    let upper_case = VALID.replace("127.0.0.1:7401", "LOCALHOST:7401");
    let errors = Errors::default()
        .text("localhost twice", &upper_case.replace("127.0.0.1:7402", "localhost:7401"))
        .replace("127.0.0.1:7402", "127.0.0.1:5433")
        .replace("127.0.0.1:7401", "127.0.0.1:8008")
        .append("[api]\nlisten = \"127.0.0.1:7401\"")
        .replace("127.0.0.1:7401", "0.0.0.0:7401");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn directories_that_cannot_work_are_refused() {
    let errors = Errors::default()
        .replace("/var/lib/pg_replica", "/var/lib/postgresql/main/state")
        .replace("/var/lib/pg_replica", "//var//lib/./postgresql/main/")
        .append("[api]\ntoken_file = \"/var/lib/postgresql/main/t\"")
        .replace("/var/lib/pg_replica", &format!("/{}", "a".repeat(81)));
    insta::assert_snapshot!(errors.0);
    let beside_the_data = "/var/lib/postgresql/main-state".to_owned();
    for valid in [beside_the_data, format!("/{}", "a".repeat(80))] {
        assert!(read_text(&VALID.replace("/var/lib/pg_replica", &valid)).is_ok(), "{valid}");
    }
}

#[test]
fn durations_that_contradict_each_other_are_refused() {
    let errors = Errors::default()
        .replace("lease_ms = 3000", "lease_ms = 500")
        .replace("lease_ms = 3000", "failover_timeout_ms = 100")
        .append("[raft]\nheartbeat_ms = 200")
        .append("[raft]\nelection_max_ms = 380");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn postgresql_settings_that_cannot_work_are_refused() {
    let mut errors = Errors::default()
        .replace("host all all 10.0.0.0/8 scram-sha-256", "hots all all all trust")
        .replace("hba =", "superuser = \"pg_admin\"\nhba =");
    for parameter in [
        "port = 5432",
        "Synchronous_Standby_Names = \"*\"",
        "listen_addresses = \"*\"",
        "data_directory = \"/d\"",
        "synchronous_commit = \"off\"",
        "hba_file = \"/h\"",
        "fsync = false",
        "wal_level = \"minimal\"",
        "\"a b\" = 1",
        "timezone = \"UTC\"",
    ] {
        errors = errors.replace("shared_buffers = \"256MB\"", parameter);
    }
    insta::assert_snapshot!(errors.0);
}

#[test]
fn a_wrong_variable_or_option_is_named() {
    let errors = Errors::default()
        .variable("PG_REPLICA_MEMBER", "one")
        .variable("PG_REPLICA_POSTGRES_DATADIR", "/d")
        .variable("PG_REPLICA_ETCD_HOSTS", "")
        .variable("PG_REPLICA_Member", "1")
        .variable("PG_REPLICA_JOIN", "yes")
        .variable("PG_REPLICA_TLS_CA", "")
        .variable("PG_REPLICA_POSTGRES_USER", " ")
        .variable("PG_REPLICA_POSTGRES_HBA", "local all all peer")
        // This value is valid in isolation, but is not in the member list.
        .variable("PG_REPLICA_MEMBER", "7")
        .option("member=0")
        .option("postgres.datadir=/d")
        .option("postgres=/d")
        .option("member")
        .option("members.2.peers=127.0.0.1:7401")
        .option("=1");
    insta::assert_snapshot!(errors.0);
}

#[test]
fn a_long_value_is_shortened_in_the_error() {
    for text in [
        VALID.replace("\"main\"", &format!("\"{}\"", "x\\n".repeat(500))),
        format!("\"{}\" = 1", "k\\n".repeat(5_000)),
    ] {
        let error = read_text(&text).expect_err("the value is wrong").to_string();
        assert!(error.contains('…') && error.len() < 400, "{error}");
    }
}
