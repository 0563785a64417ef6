//! Builds a [`Config`] from the values that were set and the defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use pg_replica_protocol::control::{MemberKind, Settings, Timing, check_name, default_name};
use pg_replica_protocol::ids::{NodeId, SystemId};

use super::Address;
use super::entries::{Entries, Overrides};
use super::error::ConfigError;
use super::{
    API_PORT, ApiConfig, Config, HooksConfig, LogConfig, LogFormat, LogLevel, MemberConfig,
    PostgresConfig, RaftPace, TlsFiles, check,
};

/// Reads the text of `file`, applies the overrides and checks the result. It reads no other file.
pub fn read(file: &str, text: &str, overrides: &Overrides) -> Result<Config, ConfigError> {
    let entries = Entries::read(file, text, overrides)?;
    let cluster = entries.required_text("cluster")?;
    let node = NodeId(entries.number("node").ok_or_else(|| entries.missing("node"))?);
    let state_dir = PathBuf::from(entries.required_text("state_dir")?);
    let members = members(&entries)?;
    let join = entries.flag("join");
    check::own_member(&entries, node, join, &members)?;
    let me = members.get(&node).ok_or_else(|| entries.missing("members.1.peers"))?;
    let config = Config {
        peers_listen: address(&entries, "peers.listen").unwrap_or_else(|| me.peers.clone()),
        api: ApiConfig {
            listen: address(&entries, "api.listen").unwrap_or_else(|| me.peers.at_port(API_PORT)),
            token_file: entries.text("api.token_file").map(PathBuf::from),
            hosts: entries.lines("api.hosts"),
        },
        tls: tls(&entries, "tls.")?,
        secret_file: entries.text("tls.secret_file").map(PathBuf::from),
        allow_cleartext: entries.flag("tls.allow_cleartext"),
        postgres: postgres(&entries, me)?,
        user: entries.required_text("postgres.user")?,
        zone: entries.text("zone"),
        adopt: adopt(&entries)?,
        wait_for_first_copy: entries.flag("wait_for_first_copy"),
        settings: settings(&entries)?,
        raft: RaftPace {
            heartbeat_ms: entries.number("raft.heartbeat_ms").unwrap_or_default(),
            election_min_ms: entries.number("raft.election_min_ms").unwrap_or_default(),
            election_max_ms: entries.number("raft.election_max_ms").unwrap_or_default(),
        },
        hooks: HooksConfig {
            on_role_change: entries.lines("hooks.on_role_change"),
            time_limit_ms: entries.number("hooks.time_limit_ms").unwrap_or_default(),
        },
        watchdog: entries.text("guard.watchdog").map(PathBuf::from),
        log: log(&entries),
        cluster,
        node,
        state_dir,
        join,
        members,
        entries,
    };
    check::all(&config)?;
    Ok(config)
}

fn address(entries: &Entries, name: &str) -> Option<Address> {
    entries.text(name).and_then(|text| text.parse().ok())
}

fn members(entries: &Entries) -> Result<BTreeMap<NodeId, MemberConfig>, ConfigError> {
    let numbers: BTreeSet<u64> = entries
        .names_in("members")
        .iter()
        .filter_map(|name| name.split('.').next()?.parse().ok())
        .collect();
    let mut members = BTreeMap::<NodeId, MemberConfig>::new();
    for number in numbers {
        let mut member = member(entries, &format!("members.{number}"))?;
        let is_taken = |name: &str| members.values().any(|it| it.name.as_deref() == Some(name));
        if let Some(name) = &member.name {
            let error = |why| entries.error(&format!("members.{number}.name"), why);
            check_name(name).map_err(error)?;
            if is_taken(name) {
                return Err(error(format!("another member is called {name}; choose another name")));
            }
        }
        member.name = member.name.or_else(|| default_name(&member.peers, is_taken));
        members.insert(NodeId(number), member);
    }
    Ok(members)
}

fn member(entries: &Entries, section: &str) -> Result<MemberConfig, ConfigError> {
    let named = |key: &str| format!("{section}.{key}");
    let kind = match entries.text(&named("kind")).as_deref() {
        Some("witness") => MemberKind::Witness,
        Some(_) | None => MemberKind::Data,
    };
    let peers = address(entries, &named("peers"));
    let postgres = address(entries, &named("postgres"));
    match (kind, &postgres) {
        (MemberKind::Data, None) => return Err(entries.missing(&named("postgres"))),
        (MemberKind::Witness, Some(_)) => {
            return Err(entries.error(
                &named("postgres"),
                "a witness has no PostgreSQL; remove this line, or set `kind = \"data\"` for this \
                 member",
            ));
        }
        (MemberKind::Data, Some(_)) | (MemberKind::Witness, None) => {}
    }
    Ok(MemberConfig {
        name: entries.text(&named("name")),
        kind,
        peers: peers.ok_or_else(|| entries.missing(&named("peers")))?,
        postgres,
        priority: number_u32(entries, &named("priority")),
        no_failover: entries.flag(&named("no_failover")),
        no_vote: entries.flag(&named("no_vote")),
    })
}

fn number_u32(entries: &Entries, name: &str) -> u32 {
    entries.number(name).and_then(|number| u32::try_from(number).ok()).unwrap_or_default()
}

fn tls(entries: &Entries, prefix: &str) -> Result<Option<TlsFiles>, ConfigError> {
    let names = ["ca", "cert", "key"].map(|name| format!("{prefix}{name}"));
    if !names.iter().any(|name| entries.has(name)) {
        return Ok(None);
    }
    let need = |name: &str| entries.required_text(name).map(PathBuf::from);
    Ok(Some(TlsFiles { ca: need(&names[0])?, cert: need(&names[1])?, key: need(&names[2])? }))
}

fn postgres(entries: &Entries, me: &MemberConfig) -> Result<Option<PostgresConfig>, ConfigError> {
    let Some(address) = me.postgres.clone() else { return Ok(None) };
    let parameters = entries.names_in("postgres.parameters").into_iter().filter_map(|name| {
        let value = entries.text(&format!("postgres.parameters.{name}"))?;
        Some((name, value))
    });
    Ok(Some(PostgresConfig {
        data_dir: PathBuf::from(entries.required_text("postgres.data_dir")?),
        wal_dir: entries.text("postgres.wal_dir").map(PathBuf::from),
        bin_dir: entries.text("postgres.bin_dir").map(PathBuf::from),
        superuser: entries.required_text("postgres.superuser")?,
        tls: tls(entries, "postgres.tls_")?,
        lock_programs: entries.flag("postgres.lock_programs"),
        listen: entries.text("postgres.listen").unwrap_or_else(|| listen(&address)),
        socket_dir: entries.text("postgres.socket_dir").map(PathBuf::from),
        address,
        keep_moved_aside_days: entries.number("postgres.keep_moved_aside_days"),
        initdb_options: entries.lines("postgres.initdb_options"),
        hba: entries.lines("postgres.hba"),
        parameters: parameters.collect(),
    }))
}

/// A client on this host finds PostgreSQL at `localhost`, too.
fn listen(address: &Address) -> String {
    let host = address.host();
    if address.is_loopback() { host.to_owned() } else { format!("{host}, localhost") }
}

/// The value is text, because a system identifier can be larger than an integer in TOML.
fn adopt(entries: &Entries) -> Result<Option<SystemId>, ConfigError> {
    let Some(text) = entries.text("adopt") else { return Ok(None) };
    let number = text.parse().ok().filter(|number| *number > 0);
    number.map(|number| Some(SystemId(number))).ok_or_else(|| {
        let why = format!(
            "`{text}` is not a system identifier; `pg_replica adopt` prints that of the database"
        );
        entries.error("adopt", why)
    })
}

fn settings(entries: &Entries) -> Result<Settings, ConfigError> {
    // The names of the durations come from `Timing`, so that a test notices a duration that is
    // missing in the table of keys.
    let mut timing = serde_json::to_value(Timing::default()).unwrap_or_default();
    for (field, value) in timing.as_object_mut().into_iter().flatten() {
        if let Some(number) = entries.number(&format!("settings.{field}")) {
            *value = number.into();
        }
    }
    let timing: Timing = serde_json::from_value(timing)
        .map_err(|error| entries.error("settings", format!("{error}; correct the value")))?;
    let mode = entries.text("settings.mode").and_then(|name| name.parse().ok());
    Ok(Settings {
        mode: mode.unwrap_or_default(),
        longest_lease_ms: timing.lease_ms,
        timing,
        max_lag_bytes: entries.number("settings.max_lag_bytes").unwrap_or_default(),
        ..Settings::default()
    })
}

fn log(entries: &Entries) -> LogConfig {
    let format = match entries.text("log.format").as_deref() {
        Some("json") => LogFormat::Json,
        Some(_) | None => LogFormat::Text,
    };
    let level = match entries.text("log.level").as_deref() {
        Some("error") => LogLevel::Error,
        Some("warn") => LogLevel::Warn,
        Some("debug") => LogLevel::Debug,
        Some("trace") => LogLevel::Trace,
        Some(_) | None => LogLevel::Info,
    };
    LogConfig { format, level }
}
