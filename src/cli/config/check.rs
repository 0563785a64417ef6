//! Validates the relationships between configuration keys.
//!
//! Every error points to the key that needs to change. This module does not access the disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use pg_replica_protocol::control::{
    MemberKind, Mode, check_parameter, check_zone, is_own_parameter,
};

use super::Address;
use super::error::ConfigError;
use super::{Config, MemberConfig};

/// The tokens that a `pg_hba.conf` line may start with.
const HBA_RECORD_TYPES: &[&str] =
    &["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc", "#"];

/// Maximum length of a Unix-domain socket path on Linux.
const SOCKET_PATH_MAX: usize = 107;

type Checked = Result<(), ConfigError>;

/// Checks that each member has all of its required keys, and that the local member is listed.
pub(super) fn members(config: &Config) -> Checked {
    for (node, member) in &config.members {
        let key = format!("members.{}.postgres", node.0);
        match member.kind {
            MemberKind::Data => config.entries.require(&key)?,
            MemberKind::Witness if member.postgres.is_some() => {
                return Err(config.error(
                    &key,
                    "a witness does not run PostgreSQL; remove this line, or set `kind = \"data\"` \
                     for this member",
                ));
            }
            MemberKind::Witness => {}
        }
    }
    if config.members.contains_key(&config.member) {
        return Ok(());
    }
    let number = config.member.0;
    if config.join {
        let why = format!(
            "this member's addresses are missing; add `[members.{number}]` with `peers` and \
             `postgres`"
        );
        return Err(config.error("join", why));
    }
    if config.members.is_empty() {
        return Err(config.error(
            "members",
            "no members are configured; add a `[members.N]` section with `peers` and `postgres` \
             for each initial member, or set `join = true` to join an existing cluster",
        ));
    }
    let why = format!(
        "member {number} is not in the list of members ({}); correct the number, or set `join = \
         true` to join an existing cluster",
        config.members.keys().map(|node| node.0).join(", ")
    );
    Err(config.error("member", why))
}

/// Runs the remaining checks, which assume that [`members`] has passed.
pub(super) fn all(config: &Config) -> Checked {
    all_files_or_none(config, "tls.")?;
    if config.me().kind == MemberKind::Data {
        config.entries.require("postgres.data_dir")?;
        all_files_or_none(config, "postgres.tls_")?;
    }
    config
        .zone
        .as_deref()
        .map_or(Ok(()), check_zone)
        .map_err(|why| config.error("zone", why.to_string()))?;
    adoption(config)?;
    voters(config)?;
    addresses(config)?;
    certificates(config)?;
    directories(config, &|path: &Path| path.to_owned())?;
    socket(config)?;
    timings(config)?;
    hba(config, "postgres.hba", &config.postgres.hba)?;
    hba(config, "settings.hba", &config.settings.hba)?;
    initdb_options(config)?;
    superuser(config)?;
    parameters(config)?;
    mode(config)
}

fn all_files_or_none(config: &Config, prefix: &str) -> Checked {
    let keys = ["ca", "cert", "key"].map(|name| format!("{prefix}{name}"));
    if !keys.iter().any(|key| config.entries.has(key)) {
        return Ok(());
    }
    keys.iter().try_for_each(|key| config.entries.require(key))
}

fn voters(config: &Config) -> Checked {
    if config.join && config.members.len() == 1 {
        let why = "a joining member trusts only the members listed in this file; add an existing \
                   member as `[members.N]`, with its `peers` and `postgres` addresses";
        return Err(config.error("join", why));
    }
    if config.join {
        return Ok(());
    }
    let is_non_voting_witness =
        |member: &MemberConfig| member.no_vote && member.kind == MemberKind::Witness;
    if let Some((node, _)) = config.members.iter().find(|(_, member)| is_non_voting_witness(member))
    {
        let why = "a witness exists only to vote; remove this line, or remove the member";
        return Err(config.error(&format!("members.{}.no_vote", node.0), why));
    }
    let count = config.members.values().filter(|member| !member.no_vote).count();
    if count.is_multiple_of(2) {
        return Err(config.error(
            "members",
            format!(
                "the number of voters must be odd, because {count} voters tolerate no more \
                 failures than {}; remove a voter or add one, for example a witness (`kind = \
                 \"witness\"`)",
                count.saturating_sub(1)
            ),
        ));
    }
    if config.candidates() == 0 {
        return Err(config.error(
            "members",
            "no member can become primary; at least one voter must be a data member without \
             `no_failover`",
        ));
    }
    Ok(())
}

/// Rejects a mode that would make the bootstrap fail. A single-member cluster is exempt, because it
/// runs asynchronously until it has a standby.
fn mode(config: &Config) -> Checked {
    let is_missing_standby = !config.join && config.members.len() > 1 && config.candidates() == 1;
    if is_missing_standby && config.settings.mode == Mode::QuorumSync {
        let why = "quorum-sync mode needs two members that can become primary; add one, or set \
                   `mode = \"async\"` in `[settings]`";
        return Err(config.error("members", why));
    }
    Ok(())
}

fn adoption(config: &Config) -> Checked {
    if config.adopt.is_some() && config.join {
        return Err(config.error(
            "adopt",
            "`adopt` applies only to the initial members of a new cluster and cannot be combined \
             with `join = true`; remove one of the two lines",
        ));
    }
    Ok(())
}

fn addresses(config: &Config) -> Checked {
    let mut users: BTreeMap<&Address, String> = BTreeMap::new();
    for (node, member) in &config.members {
        let peers = Some(("peers", &member.peers));
        let postgres = member.postgres.as_ref().map(|address| ("postgres", address));
        for (key, address) in peers.into_iter().chain(postgres) {
            let name = format!("members.{}.{key}", node.0);
            if address.is_unspecified() {
                return Err(config.error(
                    &name,
                    format!(
                        "other members cannot connect to `{address}`; use the host's own address \
                         here, and set `listen` in `[peers]` to `{address}`"
                    ),
                ));
            }
            if let Some(first) = users.insert(address, name.clone()) {
                return Err(config.error(
                    &name,
                    format!("`{address}` is already used by `{first}`; choose another port"),
                ));
            }
        }
    }
    let [own_peers, own_postgres] =
        ["peers", "postgres"].map(|key| format!("members.{}.{key}", config.member.0));
    let postgres = config.me().postgres.as_ref();
    let peers_listen = &config.peers_listen();
    let api_listen = &config.api_listen();
    let pairs = [
        ("api.listen", api_listen, "peers.listen", Some(peers_listen)),
        ("api.listen", api_listen, &own_postgres, postgres),
        ("peers.listen", peers_listen, &own_postgres, postgres),
    ];
    for (key, listen, other_key, other) in pairs {
        let Some(other) = other else { continue };
        let is_same_host = other.host() == listen.host() || listen.is_unspecified();
        if is_same_host && other.port() == listen.port() {
            let name = if config.entries.has(key) { key } else { &own_peers };
            return Err(config.error(
                name,
                format!(
                    "`{key}` and `{other_key}` use the same port, {}; set `{key}` to another port",
                    listen.port()
                ),
            ));
        }
    }
    Ok(())
}

fn certificates(config: &Config) -> Checked {
    if config.tls.cert.is_none() || config.tls.secret_file.is_none() {
        return Ok(());
    }
    Err(config.error(
        "tls.secret_file",
        "`secret_file` cannot be combined with `ca`, `cert` and `key`; remove either the secret or \
         the certificate files",
    ))
}

/// Rejects paths inside the data directory, because a new base backup replaces the whole directory.
/// `resolve` follows symbolic links.
pub(super) fn directories(config: &Config, resolve: &dyn Fn(&Path) -> PathBuf) -> Checked {
    let Some(data_dir) = &config.postgres.data_dir else { return Ok(()) };
    let paths = [
        ("state_dir", Some(&config.state_dir)),
        ("postgres.wal_dir", config.postgres.wal_dir.as_ref()),
        ("tls.ca", config.tls.ca.as_ref()),
        ("tls.cert", config.tls.cert.as_ref()),
        ("tls.key", config.tls.key.as_ref()),
        ("api.token_file", config.api.token_file.as_ref()),
        ("tls.secret_file", config.tls.secret_file.as_ref()),
    ];
    for (key, path) in paths {
        let is_inside = |path: &&PathBuf| resolve(path).starts_with(resolve(data_dir));
        let Some(path) = path.filter(is_inside) else { continue };
        return Err(config.error(
            key,
            format!(
                "`{}` is inside the data directory `{}` and would be replaced by a new base \
                 backup; choose a path outside that directory",
                path.display(),
                data_dir.display()
            ),
        ));
    }
    Ok(())
}

fn socket(config: &Config) -> Checked {
    let guard = config.guard_socket();
    let port = config.me().postgres.as_ref().map(Address::port);
    let postgres = port.map(|port| config.home_dir().join(format!("socket/.s.PGSQL.{port}")));
    let lengths = postgres.iter().chain([&guard]).map(|socket| socket.as_os_str().len());
    let longest = lengths.max().unwrap_or_default();
    if longest <= SOCKET_PATH_MAX {
        return Ok(());
    }
    Err(config.error(
        "state_dir",
        format!(
            "a socket path in this directory would be {longest} bytes long, but Linux allows only \
             {SOCKET_PATH_MAX}; choose a shorter `state_dir`"
        ),
    ))
}

fn timings(config: &Config) -> Checked {
    let timing = &config.settings.timing;
    timing.check().map_err(|wrong| {
        // Several keys conflict. Point the error at the first key that the user set explicitly.
        let mut names = wrong.fields.iter().map(|field| format!("settings.{field}"));
        let set = names.find(|name| config.entries.has(name));
        config.error(set.as_deref().unwrap_or("settings"), wrong.why)
    })?;
    let raft = &config.raft;
    if raft.election_min_ms < raft.heartbeat_ms * 2 {
        return Err(config.error(
            "raft.election_min_ms",
            format!(
                "election_min_ms ({}) must be at least twice heartbeat_ms ({}); otherwise a single \
                 lost message would trigger a Raft election",
                raft.election_min_ms, raft.heartbeat_ms
            ),
        ));
    }
    if raft.election_max_ms < raft.election_min_ms + raft.heartbeat_ms / 2 {
        return Err(config.error(
            "raft.election_max_ms",
            format!(
                "election_max_ms ({}) must exceed election_min_ms ({}) by at least half a \
                 heartbeat ({} ms); otherwise several members would start an election at the same \
                 time",
                raft.election_max_ms,
                raft.election_min_ms,
                raft.heartbeat_ms / 2
            ),
        ));
    }
    Ok(())
}

fn hba(config: &Config, key: &str, rules: &[String]) -> Checked {
    for line in rules {
        let start = line.split_whitespace().next().unwrap_or_default();
        if !HBA_RECORD_TYPES.contains(&start) && !start.starts_with('#') {
            return Err(config.error(
                key,
                format!(
                    "invalid pg_hba.conf connection type `{start}`; a valid rule looks like \
                     `hostssl all all 10.0.0.0/8 scram-sha-256`"
                ),
            ));
        }
    }
    Ok(())
}

/// Checks the `initdb` options against an allowlist. Arbitrary options could relocate the database
/// or lock the node out.
fn initdb_options(config: &Config) -> Checked {
    const ALLOWED: [&str; 12] = [
        "--locale",
        "--lc-",
        "--icu-",
        "--builtin-locale",
        "--encoding",
        "--wal-segsize",
        "--data-checksums",
        "--no-data-checksums",
        "--text-search-config",
        "--allow-group-access",
        "--set",
        "--no-locale",
    ];
    for option in &config.postgres.initdb_options {
        if option.starts_with("--waldir") {
            let why = "`--waldir` would apply only to the first primary; set `wal_dir` instead";
            return Err(config.error("postgres.initdb_options", why));
        }
        if !ALLOWED.iter().any(|allowed| option.starts_with(allowed)) {
            return Err(config.error(
                "postgres.initdb_options",
                format!(
                    "initdb option `{option}` is not allowed; each option must be a single string \
                     starting with one of {}",
                    ALLOWED.join(", ")
                ),
            ));
        }
    }
    Ok(())
}

fn superuser(config: &Config) -> Checked {
    let name = &config.postgres.superuser;
    if !name.starts_with("pg_") {
        return Ok(());
    }
    Err(config.error(
        "postgres.superuser",
        format!("role name `{name}` uses the reserved prefix `pg_`; choose another name"),
    ))
}

fn parameters(config: &Config) -> Checked {
    let mut all = config.postgres.parameters.iter();
    let refused = all.find_map(|(name, value)| Some((name, check_parameter(name, value).err()?)));
    let Some((name, why)) = refused else { return Ok(()) };
    if !is_own_parameter(name) {
        return Err(config.error(&format!("postgres.parameters.{name}"), why.to_string()));
    }
    let remedy = match name.as_str() {
        "listen_addresses" => "set `listen` in `[postgres]` instead",
        "port" => "set the port in the `postgres` address of this member instead",
        "data_directory" => "set `data_dir` in `[postgres]` instead",
        "synchronous_standby_names" => "set `mode` in `[settings]` instead",
        "synchronous_commit" => {
            "set `mode` in `[settings]` instead, or set the parameter for a single role"
        }
        "hba_file" => "set `hba` in `[settings]` instead",
        _ => "remove the line",
    };
    Err(config.error(
        &format!("postgres.parameters.{name}"),
        format!("`{name}` is managed by pg_replica and cannot be set; {remedy}"),
    ))
}

impl Config {
    /// Returns warnings about settings that are valid but probably unintended.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let api = self.api_listen();
        let listen = self.peers_listen();
        let peers = &self.me().peers;
        if self.tls.allow_cleartext && !api.is_loopback() {
            warnings.push(format!(
                "{api} accepts tokens without TLS because allow_cleartext is set; anyone on the \
                 network can intercept and reuse them"
            ));
        }
        if listen.is_loopback() && !peers.is_loopback() {
            warnings.push(format!(
                "other members connect to {peers}, but this member listens only on {listen}"
            ));
        }
        let is_server_key = |key: &String| key.starts_with("postgres.") && key != "postgres.user";
        let has_postgres = self.entries.sources().keys().any(is_server_key);
        if self.me().kind == MemberKind::Witness && has_postgres {
            warnings.push("this member is a witness, so [postgres] is ignored".into());
        }
        if self.postgres.restrict_commands && !self.settings.hba.is_empty() {
            warnings.push(
                "this host ignores settings.hba because postgres.restrict_commands is set; move \
                 the rules to postgres.hba"
                    .into(),
            );
        }
        if self.members.len() == 1 && !self.join {
            warnings.push(
                "a single-member cluster cannot tolerate any failure; use at least three members \
                 for fault tolerance"
                    .into(),
            );
        }
        let settings = &self.settings;
        let needs_standby = settings.mode == Mode::QuorumSync && !settings.allow_single_copy;
        if self.candidates() == 2 && !self.join && needs_standby {
            warnings.push(
                "only two members can become primary, so losing either will stop writes; to keep \
                 writing, set `allow_single_copy = true` in [settings]"
                    .into(),
            );
        }
        warnings
    }

    /// Counts the configured members that are eligible to become primary.
    pub(crate) fn candidates(&self) -> usize {
        let members = self.members.values();
        members.filter(|it| it.kind == MemberKind::Data && !it.no_failover && !it.no_vote).count()
    }
}
