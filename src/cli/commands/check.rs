//! `pg_replica check`: validates the configuration file and prints the effective settings.

use std::fmt::Write;

use clap::Args;
use itertools::Itertools;
use pg_replica_protocol::control::{MemberKind, Mode};

use crate::config::{Config, ConfigArgs, LoadedConfig, TlsFiles};
use crate::error::CliError;
use crate::screen::print;

/// The arguments of `pg_replica check`.
#[derive(Args)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    config: ConfigArgs,
}

impl CheckArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        print(&summary(&loaded));
        Ok(())
    }
}

/// Summarizes the effective configuration, so that operators can confirm it is what they intended.
fn summary(loaded: &LoadedConfig) -> String {
    let config = &loaded.config;
    let mut text = format!("{} is valid.\n", loaded.file.display());
    let mut line = |name: &str, value: String| {
        let _ = writeln!(text, "  {name:<15}  {value}");
    };
    line("cluster", cluster(config));
    line(
        "this member",
        format!("{}, {}", config.names().of(config.member), kind(config.me().kind)),
    );
    line("state directory", config.state_dir.display().to_string());
    let peers = &config.me().peers;
    line("Raft", format!("at {peers}, listens on {}", config.peers_listen()));
    line("HTTP API", api(config));
    let files = |it: TlsFiles| format!("{}, signed by {}", it.cert.display(), it.ca.display());
    line("TLS", config.tls_files().map_or("from a secret".into(), files));
    let postgres = &config.postgres;
    if let (Some(data_dir), Some(address)) = (&postgres.data_dir, &config.me().postgres) {
        line("PostgreSQL", format!("{} at {address}", data_dir.display()));
        line("", installation(loaded));
        if let Some(directory) = &postgres.wal_dir {
            line("", format!("WAL in {}", directory.display()));
        }
        for (name, value) in &postgres.parameters {
            line("", format!("{name} = {value}"));
        }
    }
    line("settings", settings(config));
    if let Some(device) = &config.guard.watchdog {
        line("watchdog", device.display().to_string());
    }
    for command in &config.hooks.on_role_change {
        line("on role change", command.clone());
    }
    for (key, source) in config.overridden() {
        line("overridden", format!("{key}, by {source}"));
    }
    for warning in config.warnings() {
        let _ = writeln!(text, "warning: {}", config.names().put_into(&warning));
    }
    text
}

fn cluster(config: &Config) -> String {
    if config.join {
        return format!("{}; this member will join the existing cluster", config.cluster);
    }
    let names = config.names();
    let members = config.members.iter().map(|(node, member)| match member.kind {
        MemberKind::Data => format!("{} at {}", names.of(*node), member.peers),
        MemberKind::Witness => format!("{} at {} (witness)", names.of(*node), member.peers),
    });
    let adopts = config.adopt.map(|id| format!("; adopts database {}", id.0)).unwrap_or_default();
    format!("{}, initial members {}{adopts}", config.cluster, members.format(", "))
}

fn kind(kind: MemberKind) -> &'static str {
    match kind {
        MemberKind::Data => "with PostgreSQL",
        MemberKind::Witness => "a witness without PostgreSQL",
    }
}

fn api(config: &Config) -> String {
    let token = if config.api.token_file.is_some() { "; uses a local token file" } else { "" };
    format!("listens on {}{token}", config.api_listen())
}

/// Describes the PostgreSQL installation. A missing installation is not an error, because the
/// configuration may be intended for a different host.
fn installation(loaded: &LoadedConfig) -> String {
    match loaded.postgres_instance() {
        Ok(Some(plan)) => {
            let postgres = plan.installation.program("postgres");
            format!("version {}, {}", plan.installation.major(), postgres.display())
        }
        Ok(None) => "not needed".into(),
        Err(bad) => format!("cannot run on this host: {}", bad.what),
    }
}

fn settings(config: &Config) -> String {
    let mode = match config.settings.mode {
        Mode::Async => {
            format!("mode async, max_lag_bytes {}", config.settings.max_lag_bytes)
        }
        Mode::QuorumSync if config.settings.allow_single_copy => {
            "mode quorum-sync, single copy allowed".into()
        }
        Mode::QuorumSync => "mode quorum-sync".into(),
    };
    format!("{mode}, failover timeout {} ms", config.settings.timing.failover_timeout_ms)
}
