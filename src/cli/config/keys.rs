//! The table of all configuration keys.
//!
//! Four things read it: the parser (which keys exist, and what values they take), the overrides
//! (which environment variable sets which key), `pg_replica init` (the commented file), and the
//! test that compares it with `docs/configuration.md`.

use pg_replica_protocol::control::Mode;

/// What values a key takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    /// A name that can be part of file names and certificates.
    ClusterName,
    /// One line of text.
    Text,
    /// An absolute path.
    Path,
    /// `host:port`.
    Address,
    /// An integer from the first to the second bound.
    Number(i64, i64),
    /// `true` or `false`.
    Flag,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A list of lines of text.
    Lines,
    /// The value of a PostgreSQL parameter: text, a number, `true` or `false`.
    Parameter,
}

/// What applies if a key is not set. The texts are TOML.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyDefault {
    /// The key must be set. The text is an example.
    Required(&'static str),
    /// The key may be left out; its description says what happens then. The text is an example.
    Optional(&'static str),
    /// This value.
    Value(&'static str),
}

/// A configuration key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key {
    /// Its section and name. `N` stands for a member's number, `NAME` for a PostgreSQL parameter.
    pub(crate) path: &'static str,
    /// What values it takes.
    pub(crate) kind: ValueKind,
    /// What applies if it is not set.
    pub(crate) default: KeyDefault,
    /// Its description, for the documents and the commented file.
    pub(crate) about: &'static str,
}

impl Key {
    /// A valid value in TOML.
    pub(crate) fn example(&self) -> &'static str {
        match self.default {
            KeyDefault::Required(text) | KeyDefault::Optional(text) | KeyDefault::Value(text) => {
                text
            }
        }
    }
}

const fn key(path: &'static str, kind: ValueKind, default: KeyDefault, about: &'static str) -> Key {
    Key { path, kind, default, about }
}

/// The longest duration: one hour.
const MS_MAX: i64 = 3_600_000;
const MS: ValueKind = ValueKind::Number(1, MS_MAX);

use KeyDefault::{Optional, Required, Value};
use ValueKind::{Address, Choice, ClusterName, Flag, Lines, Number, Parameter, Path, Text};

/// The sections in the order of a file, each with its description.
pub(crate) const SECTIONS: &[(&str, &str)] = &[
    (
        "",
        "These keys describe this member and its cluster. They must stand above the first section.",
    ),
    (
        "members.N",
        "The initial members of the cluster. The list is the same on each of them and has an odd \
         number of members. After the first start of the cluster, `pg_replica members` shows and \
         changes the members, and this list only gives addresses: the node's own, and where to \
         look for a member that does not answer at its recorded address.",
    ),
    ("peers", "Connections from the other members."),
    ("api", "The HTTP interface for load balancers, metrics and the `pg_replica` commands."),
    (
        "tls",
        "Certificates for the connections between members and for the HTTP interface. Either name \
         the files that `pg_replica certs` has created, or a `secret_file`.",
    ),
    ("postgres", "The PostgreSQL server of this member. A witness has none."),
    (
        "postgres.parameters",
        "PostgreSQL parameters for the first start of the cluster. After that, change them with \
         `pg_replica config set parameters.NAME=VALUE`.",
    ),
    (
        "settings",
        "Settings for the first start of the cluster. After that, change them with `pg_replica \
         config set`. There, all of these keys except `mode` and `max_lag_bytes` begin with \
         `timing.`, as in `timing.lease_ms=3000`.",
    ),
    (
        "raft",
        "Timing of the Raft consensus between the members. Use the same values on all of them.",
    ),
    ("hooks", "Your own commands."),
    ("guard", "The guard is a separate process that kills PostgreSQL if the node cannot stop it."),
    ("log", "The messages that the node writes to standard error."),
];

/// The keys in the order of a file.
pub(crate) const KEYS: &[Key] = &[
    key(
        "cluster",
        ClusterName,
        Required("\"main\""),
        "Name of the cluster: up to 40 characters a-z, 0-9 and hyphens. The same on every member.",
    ),
    key(
        "node",
        Number(1, 999_999),
        Required("1"),
        "Number of this member. The number of a removed member cannot be used again.",
    ),
    key(
        "state_dir",
        Path,
        Required("\"/var/lib/pg_replica\""),
        "Directory for the node's own files: the Raft store, PostgreSQL's server log and sockets, \
         and copies of WAL that `pg_rewind` would remove. It must not be inside `data_dir`.",
    ),
    key(
        "zone",
        Text,
        Optional("\"berlin\""),
        "Where this host is: a data centre, or another group of hosts that may fail together. \
         `pg_replica status` says what the loss of each zone would mean.",
    ),
    key(
        "join",
        Flag,
        Value("false"),
        "Set it to `true` if this node joins an existing cluster. `[members]` then has to list \
         only this node.",
    ),
    key(
        "adopt",
        Text,
        Optional("\"7412345678901234567\""),
        "To create the cluster from an existing database, set this to the system identifier of the \
         database. `pg_replica adopt` prepares the database and prints the line for this file. The \
         line is the same on all initial members.",
    ),
    key(
        "wait_for_first_copy",
        Flag,
        Value("false"),
        "With `adopt` in `quorum-sync` mode: set it to `true` on all initial members to accept no \
         client until a standby has a copy. Otherwise the cluster is in `async` mode until then.",
    ),
    key(
        "members.N.name",
        Text,
        Optional("\"db1\""),
        "Name of the member in commands, logs and metrics. Default: the host name in `peers`, \
         without its domain. If that is an IP address, the member is called n1, n2 and so on.",
    ),
    key(
        "members.N.kind",
        Choice(&["data", "witness"]),
        Value("\"data\""),
        "A `data` member votes and stores the data. A `witness` only votes.",
    ),
    key(
        "members.N.peers",
        Address,
        Required("\"10.0.0.1:7400\""),
        "Address at which the other members reach this member's node.",
    ),
    key(
        "members.N.postgres",
        Address,
        Optional("\"10.0.0.1:5432\""),
        "Address at which members and clients reach this member's PostgreSQL. Required for a \
         `data` member.",
    ),
    key(
        "members.N.priority",
        Number(0, 1_000_000),
        Value("100"),
        "If several standbys have the same WAL, the one with the highest priority becomes primary.",
    ),
    key(
        "members.N.no_failover",
        Flag,
        Value("false"),
        "Set it to `true` if this member must not become primary, not even by a switchover. In \
         `quorum-sync` mode, it then does not count in the majority that commits wait for.",
    ),
    key(
        "members.N.no_vote",
        Flag,
        Value("false"),
        "Set it to `true` for a member whose loss must not stop anything, such as a read replica. \
         It does not vote, and does not become primary.",
    ),
    key(
        "peers.listen",
        Address,
        Optional("\"0.0.0.0:7400\""),
        "Address at which the node listens. Default: the `peers` address of this member.",
    ),
    key(
        "api.listen",
        Address,
        Optional("\"0.0.0.0:8008\""),
        "Address at which the node listens. Default: port 8008 on the host of this member's \
         `peers` address.",
    ),
    key(
        "api.token_file",
        Path,
        Optional("\"/etc/pg_replica/token\""),
        "File with a token that has the role `admin` on this node. `pg_replica rights` creates \
         tokens with fewer rights, which all nodes accept.",
    ),
    key(
        "api.hosts",
        Lines,
        Value("[]"),
        "Further DNS names of this host, such as `db1.example.org`. Without TLS, the node shows \
         its pages only under names that it knows.",
    ),
    key(
        "tls.ca",
        Path,
        Optional("\"/etc/pg_replica/tls/ca.crt\""),
        "Certificates of the certificate authorities (CAs) that the node trusts, one or several.",
    ),
    key(
        "tls.cert",
        Path,
        Optional("\"/etc/pg_replica/tls/n1.crt\""),
        "Certificate of this member. The node reads the three files again when they change.",
    ),
    key(
        "tls.key",
        Path,
        Optional("\"/etc/pg_replica/tls/n1.key\""),
        "Private key of this member's certificate.",
    ),
    key(
        "tls.secret_file",
        Path,
        Optional("\"/etc/pg_replica/tls/secret\""),
        "Instead of those three: file with a secret from `openssl rand -hex 32`, the same on all \
         members. Each member derives the CA and its own certificate from it.",
    ),
    key(
        "tls.allow_cleartext",
        Flag,
        Value("false"),
        "Set it to `true` to accept tokens from other hosts over plain HTTP. Use this only in a \
         network that you trust.",
    ),
    key(
        "postgres.data_dir",
        Path,
        Optional("\"/var/lib/postgresql/main\""),
        "PostgreSQL's data directory. Required unless this member is a witness. It must not be a \
         mount point, because a new base backup replaces the whole directory.",
    ),
    key(
        "postgres.wal_dir",
        Path,
        Optional("\"/srv/wal\""),
        "Directory on a separate disk for the WAL. It counts whenever the node creates or copies \
         the database, so `pg_replica reinit` moves the WAL of an existing standby there.",
    ),
    key(
        "postgres.listen",
        Text,
        Optional("\"10.0.0.1, 127.0.0.1\""),
        "Addresses at which PostgreSQL listens. Default: the host of this member's `postgres` \
         address, and `localhost`.",
    ),
    key(
        "postgres.socket_dir",
        Path,
        Optional("\"/var/run/postgresql\""),
        "Directory for a second Unix socket. In `/var/run/postgresql`, `psql` and other programs \
         on this host find PostgreSQL without options. Without this key, PostgreSQL has only the \
         socket in `state_dir`.",
    ),
    key(
        "postgres.bin_dir",
        Path,
        Optional("\"/usr/lib/postgresql/15/bin\""),
        "Directory of PostgreSQL's programs. Default: the directory of the version that created \
         the data directory, or else of the newest installed version.",
    ),
    key(
        "postgres.user",
        Text,
        Value("\"postgres\""),
        "Operating system user that the node becomes if it is started as root. Its guard and \
         PostgreSQL run as the same user, who must be able to read the certificates and to write \
         to `state_dir`.",
    ),
    key(
        "postgres.superuser",
        Text,
        Value("\"postgres\""),
        "Name of the PostgreSQL superuser in a new database. An adopted database keeps its own.",
    ),
    key(
        "postgres.initdb_options",
        Lines,
        Value("[]"),
        "Options of `initdb` for a new database, such as `--locale=de_DE.UTF-8` or \
         `--wal-segsize=64`. The first primary uses them, so set the same on all members. Default: \
         UTF-8, the locale `C.UTF-8`, and data checksums.",
    ),
    key(
        "postgres.hba",
        Lines,
        Value("[]"),
        "Lines for `pg_hba.conf`, which say which clients may connect. They come before the lines \
         that the data directory already has.",
    ),
    key(
        "postgres.tls_cert",
        Path,
        Optional("\"/etc/pg_replica/tls/postgres.crt\""),
        "Certificate that PostgreSQL shows to its clients. It must also contain a name such as \
         `n1.main.pg-replica`. Default: the certificate of this member.",
    ),
    key(
        "postgres.tls_key",
        Path,
        Optional("\"/etc/pg_replica/tls/postgres.key\""),
        "Private key of that certificate.",
    ),
    key(
        "postgres.tls_ca",
        Path,
        Optional("\"/etc/pg_replica/tls/postgres-ca.crt\""),
        "Certificate of the CA that has signed it, the same on all members.",
    ),
    key(
        "postgres.lock_programs",
        Flag,
        Value("false"),
        "Set it to `true` if only this file may set the parameters that run programs or load \
         libraries, such as `archive_command`. This host then ignores the cluster's values.",
    ),
    key(
        "postgres.keep_moved_aside_days",
        Number(1, 36_500),
        Optional("30"),
        "After how many days the node deletes old data directories and WAL that a base backup or a \
         rewind has moved aside. Without this key, only `pg_replica purge` deletes them.",
    ),
    key(
        "postgres.parameters.NAME",
        Parameter,
        Optional("\"256MB\""),
        "A PostgreSQL parameter, for example `shared_buffers`. Parameters that the node sets \
         itself are refused.",
    ),
    key(
        "settings.mode",
        Choice(&Mode::NAMES),
        Value("\"async\""),
        "When a commit is acknowledged. `async`: when the primary has it on disk; a failover may \
         lose the last commits. `quorum-sync`: when enough standbys have it on disk, too, so that \
         no failover can lose it.",
    ),
    key(
        "settings.max_lag_bytes",
        Number(0, i64::MAX),
        Value("1048576"),
        "In `async` mode, an automatic failover is refused if the best standby lacks more WAL than \
         this.",
    ),
    key(
        "settings.lease_ms",
        MS,
        Value("1000"),
        "How long a primary may accept writes without hearing from a majority of the members. In \
         `async` mode, a failover may have to wait this long. In `quorum-sync` mode none waits \
         for the lease, and a value below 2000 counts as 2000.",
    ),
    key(
        "settings.heartbeat_ms",
        MS,
        Value("200"),
        "How often the primary renews its lease and every member reports its state.",
    ),
    key(
        "settings.suspect_ms",
        MS,
        Value("600"),
        "How long the primary's node may be silent before a failover is considered.",
    ),
    key(
        "settings.clock_rate_ppm",
        Number(0, 200_000),
        Value("10000"),
        "By how much the clocks of two hosts may differ in speed, in parts per million.",
    ),
    key(
        "settings.fence_margin_ms",
        MS,
        Value("200"),
        "The node stops PostgreSQL on the primary this long before the lease ends.",
    ),
    key(
        "settings.guard_margin_ms",
        MS,
        Value("50"),
        "The guard kills PostgreSQL this long before the lease ends, if the node has not stopped \
         it. Less than `fence_margin_ms`.",
    ),
    key(
        "settings.restart_ms",
        MS,
        Value("5000"),
        "How long an election waits for a primary whose PostgreSQL restarts. In `quorum-sync` mode \
         the limit is never more than 1.5 s, because a failover loses nothing there.",
    ),
    key(
        "settings.promote_ms",
        MS,
        Value("5000"),
        "How long the promotion of a standby may take before another member is elected.",
    ),
    key(
        "settings.stop_ms",
        MS,
        Value("2000"),
        "How long a clean shutdown of PostgreSQL may make no progress before the node kills it.",
    ),
    key(
        "settings.unresponsive_ms",
        MS,
        Value("15000"),
        "How long a primary that runs may be unable to serve clients before it is replaced.",
    ),
    key(
        "settings.gather_ms",
        MS,
        Value("15000"),
        "How long an election in `quorum-sync` mode waits for missing members, if the others have \
         restarted. Their disks may have lost the last commits.",
    ),
    key("raft.heartbeat_ms", MS, Value("100"), "How often the Raft leader sends a heartbeat."),
    key(
        "raft.election_min_ms",
        MS,
        Value("350"),
        "The shortest time without a heartbeat after which a member starts a Raft election.",
    ),
    key(
        "raft.election_max_ms",
        MS,
        Value("400"),
        "The longest time without a heartbeat. Each member chooses a random time between the two, \
         but at least three quarters of `election_max_ms`.",
    ),
    key(
        "hooks.on_role_change",
        Lines,
        Value("[]"),
        "Commands for `/bin/sh`, run one after another when this member's role changes. The \
         variables `PG_REPLICA_HOOK_ROLE`, `_PREVIOUS_ROLE`, `_EPOCH` and `_REASON` describe the \
         change.",
    ),
    key(
        "hooks.time_limit_ms",
        MS,
        Value("10000"),
        "How long a command may run before it is killed. The node waits for commands only when it \
         shuts down.",
    ),
    key(
        "guard.watchdog",
        Path,
        Optional("\"/dev/watchdog\""),
        "Watchdog device of the kernel. It restarts the host if the guard hangs.",
    ),
    key(
        "log.format",
        Choice(&["text", "json"]),
        Value("\"text\""),
        "`text` for people, `json` for programs.",
    ),
    key(
        "log.level",
        Choice(&["error", "warn", "info", "debug", "trace"]),
        Value("\"info\""),
        "The least important messages that are written: `error`, `warn`, `info`, `debug` or \
         `trace`.",
    ),
];

/// The key at this path, and its full name. Names of PostgreSQL parameters are in lower case, as
/// PostgreSQL itself ignores their case.
pub(crate) fn find(path: &[String]) -> Option<(&'static Key, String)> {
    let key = KEYS.iter().find(|key| is_path_of(path, key))?;
    let mut name = path.join(".");
    if key.kind == ValueKind::Parameter {
        name.make_ascii_lowercase();
    }
    Some((key, name))
}

/// The key with this full name.
pub(crate) fn named(name: &str) -> Option<&'static Key> {
    let path: Vec<String> = name.split('.').map(str::to_owned).collect();
    find(&path).map(|(key, _)| key)
}

/// The name of a parameter may contain dots, so its path may be longer than that of the key.
fn is_path_of(path: &[String], key: &Key) -> bool {
    let pattern: Vec<&str> = key.path.split('.').collect();
    let is_parameter = pattern.last() == Some(&"NAME");
    let fits = if is_parameter { path.len() >= pattern.len() } else { path.len() == pattern.len() };
    fits && pattern.iter().zip(path).all(|(pattern, part)| matches(pattern, part))
        && (!is_parameter || is_parameter_name(&path[pattern.len() - 1..].join(".")))
}

fn matches(pattern: &str, part: &str) -> bool {
    match pattern {
        "N" => is_member_number(part),
        "NAME" => true,
        name => name == part,
    }
}

/// Whether keys can be below this path.
pub(crate) fn is_section(path: &[String]) -> bool {
    KEYS.iter().any(|key| {
        let pattern: Vec<&str> = key.path.split('.').collect();
        let is_parameter = pattern.last() == Some(&"NAME");
        (path.len() < pattern.len() || is_parameter)
            && pattern.iter().zip(path).all(|(pattern, part)| matches(pattern, part))
    })
}

/// A number with leading zeros is refused, because `[members.1]` and `[members.01]` would be the
/// same member.
fn is_member_number(text: &str) -> bool {
    text.parse::<u32>()
        .is_ok_and(|number| (1..=999_999).contains(&number) && number.to_string() == text)
}

fn is_parameter_name(name: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_.$".contains(&byte);
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.len() <= 128
        && name.bytes().all(is_valid)
        && !name.contains("..")
        && !name.ends_with('.')
}

/// What the name of every environment variable of this configuration begins with.
pub(crate) const PREFIX: &str = "PG_REPLICA_";

/// The environment variable that sets a key. A dot in the name of a parameter becomes two
/// underscores.
pub(crate) fn variable(name: &str) -> String {
    let (section, parameter) = match name.strip_prefix("postgres.parameters.") {
        Some(parameter) => ("postgres.parameters.", parameter.replace('.', "__")),
        None => (name, String::new()),
    };
    format!("{PREFIX}{}{parameter}", section.replace('.', "_")).to_ascii_uppercase()
}

/// The key that an environment variable sets, and its full name. `rest` is what follows the prefix.
pub(crate) fn key_of_variable(rest: &str) -> Option<(&'static Key, String)> {
    if rest.bytes().any(|byte| byte.is_ascii_lowercase()) {
        return None;
    }
    if let Some(parameter) = rest.strip_prefix("POSTGRES_PARAMETERS_") {
        let name = parameter.to_ascii_lowercase().replace("__", ".");
        return find(&["postgres".into(), "parameters".into(), name]);
    }
    if let Some((number, name)) = rest.strip_prefix("MEMBERS_").and_then(|m| m.split_once('_')) {
        return find(&["members".into(), number.into(), name.to_ascii_lowercase()]);
    }
    let is_same =
        |key: &&Key| !key.path.contains('N') && variable(key.path)[PREFIX.len()..] == *rest;
    let key = KEYS.iter().find(is_same)?;
    Some((key, key.path.to_owned()))
}
