//! Tests of valid configurations, and helpers shared with the other configuration tests.

mod documents;
mod errors;
mod fuzz;

use std::ffi::OsString;

use pg_replica_node::runtime::{RAFT_ELECTION_MS, RAFT_HEARTBEAT_MS};
use pg_replica_protocol::control::{MemberKind, Mode, Settings};
use pg_replica_protocol::ids::NodeId;

use super::*;

/// A valid configuration: three members on one host, the third one a witness.
const VALID: &str = r#"
cluster = "main"
member = 1
state_dir = "/var/lib/pg_replica"

[members.1]
peers = "127.0.0.1:7401"
postgres = "127.0.0.1:5433"
[members.2]
peers = "127.0.0.1:7402"
postgres = "127.0.0.1:5434"
priority = 50
no_failover = true
[members.3]
kind = "witness"
peers = "127.0.0.1:7403"

[postgres]
data_dir = "/var/lib/postgresql/main"
hba = ["host all all 10.0.0.0/8 scram-sha-256"]

[postgres.parameters]
shared_buffers = "256MB"
max_connections = 200
random_page_cost = 1.1
log_checkpoints = false
TimeZone = "UTC"
pg_stat_statements.max = 5000

[settings]
mode = "async"
lease_ms = 3000
"#;

fn valid() -> Config {
    read_text(VALID).unwrap()
}

fn read_text(text: &str) -> Result<Config, ConfigError> {
    read("node.toml", text, &Overrides::default())
}

fn overrides(variables: &[(&str, &str)], flags: &[&str]) -> Result<Overrides, ConfigError> {
    let variables = variables.iter().map(|(k, v)| (OsString::from(k), OsString::from(v)));
    let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
    Overrides::new(variables, &flags)
}

fn read_with(variables: &[(&str, &str)], flags: &[&str]) -> Result<Config, ConfigError> {
    read("node.toml", VALID, &overrides(variables, flags)?)
}

/// Returns a key's dotted name, substituting member 2 and `work_mem` for the placeholders.
fn name_of(key: &keys::Key) -> String {
    key.path.join(".").replace("NAME", "work_mem").replace('N', "2")
}

fn variable_of(name: &str) -> String {
    format!("PG_REPLICA_{}", name.replace('.', "_").to_ascii_uppercase())
}

#[test]
fn every_value_of_a_file_is_read() {
    let config = valid();
    assert_eq!((config.cluster.as_str(), config.member), ("main", NodeId(1)));
    let [one, two, three] = [1, 2, 3].map(|number| &config.members[&NodeId(number)]);
    assert_eq!((one.kind, one.priority, one.no_failover), (MemberKind::Data, 100, false));
    assert_eq!((two.priority, two.no_failover), (50, true));
    assert_eq!((three.kind, three.postgres.clone()), (MemberKind::Witness, None));
    let postgres = &config.postgres;
    assert_eq!(one.postgres.as_ref().unwrap().to_string(), "127.0.0.1:5433");
    assert_eq!((postgres.user.as_str(), postgres.superuser.as_str()), ("postgres", "postgres"));
    assert_eq!(postgres.hba.len(), 1);
    let parameters: Vec<(&str, &str)> =
        postgres.parameters.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    assert_eq!(
        parameters,
        [
            ("log_checkpoints", "off"),
            ("max_connections", "200"),
            ("pg_stat_statements.max", "5000"),
            ("random_page_cost", "1.1"),
            ("shared_buffers", "256MB"),
            ("timezone", "UTC"),
        ]
    );
    let settings = config.node_config().settings;
    assert_eq!((settings.mode, &settings.parameters), (Mode::Async, &postgres.parameters));
    assert_eq!((settings.timing.lease_ms, settings.longest_lease_ms), (3000, 3000));
}

/// The scripts in `ci` and `chaos/actions` edit such files line by line.
#[test]
fn a_generated_file_has_sections_omits_defaults_and_round_trips() {
    let config = valid();
    let text = config.to_toml().unwrap();
    assert_eq!(*read_text(&text).unwrap(), *config);
    for lines in ["\n[members.3]\n", "\n[postgres]\n", "\n[postgres.parameters]\n"] {
        assert!(text.contains(lines), "{text}");
    }
    assert!(text.contains("\npeers = \"127.0.0.1:7401\"\n"), "{text}");
    assert!(!text.contains("[peers]") && !text.contains("heartbeat_ms"), "{text}");
}

#[test]
fn a_key_that_is_not_set_has_its_default() {
    let text = VALID.split("[postgres.parameters]").next().unwrap();
    let text = text.replace("no_failover = true", "");
    assert_eq!(read_text(&text).unwrap().node_config().settings, Settings::default());
    let config = valid();
    assert_eq!(config.peers_listen().to_string(), "127.0.0.1:7401");
    assert_eq!(config.api_listen().to_string(), "127.0.0.1:8008");
    assert_eq!((config.raft.heartbeat_ms, config.raft.election_max_ms), (100, 400));
    assert_eq!((config.log.format, config.log.level), (LogFormat::Text, LogLevel::Info));
    assert_eq!((config.hooks.time_limit_ms, config.guard.watchdog.clone()), (10_000, None));
    assert!(config.warnings().is_empty() && config.overridden().is_empty());
}

#[test]
fn the_default_mode_is_refused_with_one_possible_primary_and_causes_a_warning_with_two() {
    let one = VALID.replace("mode = \"async\"", "");
    assert!(read_text(&one).unwrap_err().what.contains("quorum-sync mode needs two"));
    let two = one.replace("no_failover = true", "");
    assert!(read_text(&two).unwrap().warnings()[0].contains("will stop writes"));
    assert!(read_text(&format!("{two}allow_single_copy = true")).unwrap().warnings().is_empty());
}

#[test]
fn the_runtime_the_network_and_the_guard_get_their_parts() {
    let config = valid();
    let node = config.node_config();
    assert_eq!((node.node, node.cluster.as_str()), (NodeId(1), "main"));
    assert_eq!(node.initial_members[&NodeId(2)].address, "127.0.0.1:7402");
    assert_eq!(node.initial_members[&NodeId(2)].postgres, "127.0.0.1:5434");
    assert_eq!(node.initial_members[&NodeId(3)].postgres, "");
    let raft = (node.raft_heartbeat_ms, node.raft_election_ms);
    assert_eq!(raft, (RAFT_HEARTBEAT_MS, RAFT_ELECTION_MS));
    assert_eq!((config.identity().node, config.identity().cluster.as_str()), (NodeId(1), "main"));
    let plan = config.guard_plan().unwrap();
    assert_eq!(plan.socket.to_str(), Some("/var/lib/pg_replica/guard.sock"));
    assert_eq!(plan.data.to_str(), Some("/var/lib/postgresql/main"));
    assert!(!plan.with_node);
}

#[test]
fn a_witness_has_no_postgresql_and_no_guard() {
    let text = VALID.replace("member = 1", "member = 3");
    let config = read_text(&text).unwrap();
    assert_eq!((&config.postgres, config.guard_plan()), (&PostgresConfig::default(), None));
    assert!(config.warnings()[0].contains("is a witness"));
    let bare = text.split("[postgres]").next().unwrap();
    let bare = format!("{bare}[settings]\nmode = 'async'");
    assert!(read_text(&bare).unwrap().warnings().is_empty());
}

#[test]
fn a_node_that_joins_names_a_member_and_bootstraps_nothing() {
    let text = r#"
        cluster = "main"
        member = 4
        state_dir = "/s"
        join = true
        members.4 = { peers = "127.0.0.1:7404", postgres = "127.0.0.1:5436" }
        postgres = { data_dir = "/d" }
    "#;
    assert!(read_text(text).unwrap_err().to_string().contains("add an existing member"));
    let config =
        read_text(&format!("{text}members.1 = {{ peers = '127.0.0.1:1', kind = 'witness' }}"))
            .unwrap();
    assert!(config.node_config().initial_members.is_empty());
    assert_eq!(config.peers_listen().to_string(), "127.0.0.1:7404");
}

#[test]
fn a_variable_overrides_the_file_and_an_option_overrides_the_variable() {
    let config = read_with(&[("PG_REPLICA_POSTGRES_DATA_DIR", "/by/variable")], &[]).unwrap();
    assert_eq!(config.postgres.data_dir, Some("/by/variable".into()));
    let config = read_with(
        &[("PG_REPLICA_POSTGRES_DATA_DIR", "/by/variable"), ("HOME", "/root")],
        &["postgres.data_dir=/first", "postgres.data_dir=/by/flag"],
    )
    .unwrap();
    assert_eq!(config.postgres.data_dir, Some("/by/flag".into()));
    let overridden = config.overridden();
    assert_eq!(overridden.len(), 1);
    assert_eq!(overridden[0].1.to_string(), "--set postgres.data_dir");
}

#[test]
fn an_invalid_value_is_rejected_even_if_it_is_overridden() {
    for (key, right) in [("settings.mode", "async"), ("members.1.peers", "127.0.0.1:7401")] {
        let wrong = "x".repeat(1_000);
        let right = format!("{key}={right}");
        let error = read_with(&[(&variable_of(key), &wrong)], &[&right]).unwrap_err();
        assert!(error.what.contains(key) && error.what.len() < 200, "{error}");
    }
}

#[test]
fn every_kind_of_key_can_be_overridden() {
    let config = read_with(
        &[
            ("PG_REPLICA_MEMBER", "2"),
            ("PG_REPLICA_MEMBERS_2_NO_FAILOVER", "false"),
            ("PG_REPLICA_MEMBERS_2_PEERS", "127.0.0.1:9000"),
            ("PG_REPLICA_POSTGRES_HBA", r#"["local all all peer", "host all all all md5"]"#),
            ("PG_REPLICA_POSTGRES_PARAMETERS_WORK_MEM", "8MB"),
            ("PG_REPLICA_POSTGRES_PARAMETERS_PG_STAT_STATEMENTS__MAX", "7"),
            ("PG_REPLICA_SETTINGS_MODE", "quorum-sync"),
            ("PG_REPLICA_LOG_LEVEL", "debug"),
        ],
        &["postgres.parameters.auto_explain.log_timing=off", "settings.lease_ms=4000"],
    )
    .unwrap();
    assert_eq!(config.member, NodeId(2));
    assert_eq!(config.me().peers.to_string(), "127.0.0.1:9000");
    assert!(!config.me().no_failover);
    let postgres = &config.postgres;
    assert_eq!(postgres.hba.len(), 2);
    assert_eq!(postgres.parameters["work_mem"], "8MB");
    assert_eq!(postgres.parameters["pg_stat_statements.max"], "7");
    assert_eq!(postgres.parameters["auto_explain.log_timing"], "off");
    assert_eq!((config.settings.mode, config.settings.timing.lease_ms), (Mode::QuorumSync, 4000));
    assert_eq!(config.log.level, LogLevel::Debug);
}

#[test]
fn the_field_type_decides_how_an_override_is_read() {
    let flags = ["member=02", "zone=02", "postgres.user=true", "postgres.parameters.a.b=007"];
    let config = read_with(&[], &flags).unwrap();
    assert_eq!(config.member, NodeId(2));
    assert_eq!(config.zone.as_deref(), Some("02"));
    assert_eq!(config.postgres.user, "true");
    assert_eq!(config.postgres.parameters["a.b"], "007");
}

#[test]
fn a_type_error_does_not_quote_a_string_from_the_file() {
    let error = read_text("hooks.on_role_change = 'curl -u me:hunter2'").unwrap_err();
    assert!(error.what.ends_with("found a string") && !error.what.contains("hunter2"), "{error}");
}

#[test]
fn a_configuration_may_consist_of_variables_alone() {
    let variables = [
        ("PG_REPLICA_CLUSTER", "main"),
        ("PG_REPLICA_MEMBER", "1"),
        ("PG_REPLICA_STATE_DIR", "/s"),
        ("PG_REPLICA_MEMBERS_1_PEERS", "127.0.0.1:7401"),
        ("PG_REPLICA_MEMBERS_1_POSTGRES", "127.0.0.1:5433"),
        ("PG_REPLICA_POSTGRES_DATA_DIR", "/d"),
        ("PG_REPLICA_TLS_SECRET_FILE", "/p"),
    ];
    let config = read("/dev/null", "", &overrides(&variables, &[]).unwrap()).unwrap();
    assert!(config.warnings()[0].contains("cannot tolerate any failure"));
}

#[test]
fn variables_of_commands_hooks_and_kubernetes_are_ignored() {
    let foreign = [
        ("PG_REPLICA_CONFIG", "/etc/x.toml"),
        ("PG_REPLICA_PORT", "tcp://10.0.0.1:5432"),
        ("PG_REPLICA_PORT_5432_TCP_ADDR", "10.0.0.1"),
        ("PG_REPLICA_SERVICE_HOST", "10.0.0.1"),
    ];
    assert!(read_with(&foreign, &[]).unwrap().overridden().is_empty());
}

#[test]
fn tokens_without_tls_from_other_hosts_cause_a_warning() {
    let text = VALID.replace("127.0.0.1:7401", "10.0.0.1:7401");
    let text = format!("{text}\n[tls]\nallow_cleartext = true\n");
    let warnings = read_text(&text).unwrap().warnings();
    assert!(warnings[0].contains("10.0.0.1:8008 accepts tokens without TLS"), "{warnings:?}");
    let config = format!("{text}[peers]\nlisten = \"127.0.0.1:7401\"\n");
    let warnings = read_text(&config).unwrap().warnings();
    assert!(warnings.iter().any(|warning| warning.contains("listens only on 127.0.0.1:7401")));
}

#[test]
fn with_certificates_a_node_listens_at_its_own_address() {
    let tls = "\n[tls]\nca = \"/t/ca.crt\"\ncert = \"/t/n1.crt\"\nkey = \"/t/n1.key\"\n";
    let text = VALID.replace("127.0.0.1:7401", "db1:7401") + tls;
    let config = read_text(&text).unwrap();
    assert_eq!(config.api_listen().to_string(), "db1:8008");
    assert_eq!(config.tls_files().unwrap().key.to_str(), Some("/t/n1.key"));
    assert!(config.warnings().is_empty());
}

#[test]
fn an_error_that_is_found_later_names_the_line_of_its_key() {
    let config = valid();
    let place = |key: &str| config.error(key, "no").to_string();
    let line = |start: &str| VALID.lines().position(|line| line.starts_with(start)).unwrap() + 1;
    assert_eq!(place("postgres.data_dir"), format!("node.toml:{}:1: no", line("data_dir")));
    assert_eq!(place("postgres.bin_dir"), format!("node.toml:{}:2: no", line("[postgres]")));
    assert_eq!(place("tls.ca"), "node.toml: no");
}
