//! `pg_replica.conf`, the configuration file that the node writes into the data directory.
//!
//! PostgreSQL reads this file after `postgresql.conf` (see [`super::user_files`]) but before
//! `postgresql.auto.conf`. To keep `ALTER SYSTEM` from overriding the managed parameters, the node
//! removes them from `postgresql.auto.conf`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::Range;
use std::path::PathBuf;
use std::{fs, io};

use pg_replica_protocol::control::{OWN_PARAMETERS, is_own_archive_command};
use pg_replica_protocol::postgres::Upstream;

use crate::postgres::files::replace_file;

use super::conninfo::{address_in, primary_conninfo};
use super::hba;
use super::instance::{PostgresInstance, shell_word};
use super::names::slot_name;
use super::parameters::{self, LIBRARIES};
use super::sync_standby_names::SyncStandbyNames;
use super::tls::ServerTls;

/// The file's name, in the data directory.
pub(crate) const FILE: &str = "pg_replica.conf";

/// Parameters that are always set to an empty string:
///
/// - A recovery target left over from a point-in-time recovery would prevent the server from ever
///   becoming primary.
/// - A detached standby must not receive any WAL, not even from the archive, which may contain
///   abandoned timelines.
/// - A failing `recovery_end_command` can terminate the server during promotion.
const EMPTY: [&str; 7] = [
    "recovery_end_command",
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
    "restore_command",
];

/// See [`fixed`].
const FIXED: [(&str, &str); 9] = [
    // Acknowledged commits must be durable.
    ("fsync", "on"),
    ("full_page_writes", "on"),
    ("data_sync_retry", "off"),
    // pg_rewind needs this to find every modified page.
    ("wal_log_hints", "on"),
    // If PostgreSQL restarted itself after a crash, it would accept clients before the standbys had
    // received the recovered WAL.
    ("restart_after_crash", "off"),
    // This can still be overridden per role, database or session.
    ("synchronous_commit", "on"),
    // Members authenticate to each other with certificates.
    ("ssl", "on"),
    ("pre_auth_delay", "0"),
    ("post_auth_delay", "0"),
];

/// Like [`FIXED`], for parameters that exist only in the given major versions.
const FIXED_IN: [(Range<u32>, (&str, &str)); 3] = [
    (0..16, ("promote_trigger_file", "")),
    (0..17, ("db_user_namespace", "off")),
    // A clean shutdown has to send all WAL to the standbys.
    (19..u32::MAX, ("wal_sender_shutdown_timeout", "-1")),
];

/// Default values. Cluster parameters can override them.
pub(crate) const DEFAULTS: [(&str, &str); 9] = [
    ("authentication_timeout", "10s"),
    ("recovery_init_sync_method", "syncfs"),
    ("wal_level", "replica"),
    ("max_wal_senders", "50"),
    ("max_replication_slots", "20"),
    ("wal_receiver_status_interval", "1s"),
    ("wal_retrieve_retry_interval", "200ms"),
    ("password_encryption", "scram-sha-256"),
    // Allow TLS 1.3, so that members can connect to each other regardless of `ssl_ciphers`.
    ("ssl_max_protocol_version", ""),
];

/// Logging defaults.
pub(crate) const LOG_FORMAT: [(&str, &str); 3] = [
    ("log_destination", "stderr"),
    // `%u` and `%d` are omitted, because an unauthenticated client could forge log lines by putting
    // a newline in the user or database name.
    ("log_line_prefix", "%m [%p] %b %q%h "),
    ("logging_collector", "off"),
];

/// `wal_keep_size` defaults to an eighth of the free disk space, up to this limit.
pub(crate) const WAL_KEEP_MB_MAX: u64 = 1_024;

/// The parameters that change with the server's role in replication.
const REPLICATION: [&str; 4] =
    ["primary_conninfo", "primary_slot_name", "synchronous_standby_names", SYNC_EPOCH];

/// See [`ServerSettings::subscribers_wait_for`].
const SUBSCRIBERS_WAIT_FOR: &str = "synchronized_standby_slots";

/// See [`ServerSettings::slot_limit_mb`].
const SLOT_LIMIT: &str = "max_slot_wal_keep_size";

const ARCHIVE_LIBRARY: &str = "archive_library";

/// See [`ServerSettings::no_apply_delay`].
const APPLY_DELAY: &str = "recovery_min_apply_delay";

/// A custom parameter that holds the epoch of `synchronous_standby_names`.
pub(crate) const SYNC_EPOCH: &str = "pg_replica.sync_epoch";

/// A custom parameter that changes every time the file is written, so that we can tell whether a
/// process has reloaded the configuration.
pub(crate) const RELOAD_ID: &str = "pg_replica.reload_id";

/// Tells the extension whether the node is deliberately rejecting clients, so that they receive an
/// accurate error message.
const ACCEPTS_CLIENTS: &str = "pg_replica.accepts_clients";

/// The settings that the node changes while it manages the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerSettings {
    /// Empty if the server has no upstream.
    pub(crate) primary_conninfo: String,
    pub(crate) sync: SyncStandbyNames,
    /// A list of standby slots. PostgreSQL sends WAL to logical subscribers only after these
    /// standbys have confirmed it.
    pub(crate) subscribers_wait_for: String,
    /// Whether `hba.conf` accepts clients.
    pub(crate) accepts_clients: bool,
    /// Whether the node has disabled `recovery_min_apply_delay`. It stays disabled until the server
    /// restarts.
    pub(crate) no_apply_delay: bool,
    /// Whether `wal_init_zero` is temporarily off. It is turned off when the upstream changes, and
    /// restored by the next maintenance run. After a failover, the standby needs a new WAL segment
    /// for the new timeline, and zero-filling those 16 MB would delay the first commit.
    pub(crate) skips_wal_zeroing: bool,
    /// A temporary `max_slot_wal_keep_size`, set only while the node is freeing disk space.
    pub(crate) slot_limit_mb: Option<u64>,
    /// The value of [`RELOAD_ID`].
    pub(crate) reload_id: u64,
}

impl ServerSettings {
    /// Reads back the most recently written settings.
    pub(crate) fn read(instance: &PostgresInstance) -> Self {
        let text = fs::read_to_string(instance.data.join(FILE)).unwrap_or_default();
        let [primary_conninfo, _, names, epoch] = REPLICATION.map(|name| value_in(&text, name));
        Self {
            primary_conninfo,
            sync: SyncStandbyNames { names, epoch },
            subscribers_wait_for: value_in(&text, SUBSCRIBERS_WAIT_FOR),
            accepts_clients: hba::accepts_clients(instance),
            no_apply_delay: value_in(&text, APPLY_DELAY) == "0",
            skips_wal_zeroing: false,
            slot_limit_mb: value_in(&text, SLOT_LIMIT).parse().ok(),
            reload_id: value_in(&text, RELOAD_ID).parse().unwrap_or_default(),
        }
    }

    /// Sets or clears `primary_conninfo`.
    pub(crate) fn set_upstream(
        &mut self,
        instance: &PostgresInstance,
        upstream: Option<&Upstream>,
    ) {
        self.primary_conninfo =
            upstream.map_or(String::new(), |upstream| primary_conninfo(instance, upstream));
    }

    /// The host and port of the upstream, if one is set.
    pub(crate) fn upstream(&self) -> Option<(&str, u16)> {
        address_in(&self.primary_conninfo)
    }

    fn replication(&self, instance: &PostgresInstance) -> [(&'static str, String); 4] {
        let slot =
            if self.primary_conninfo.is_empty() { String::new() } else { slot_name(instance.node) };
        let values =
            [self.primary_conninfo.clone(), slot, self.sync.names.clone(), self.sync.epoch.clone()];
        let mut values = values.into_iter();
        REPLICATION.map(|name| (name, values.next().unwrap_or_default()))
    }
}

/// The parameters that users cannot change. They are also passed on the server's command line, so
/// that no configuration file can override them even briefly.
pub(crate) fn fixed(instance: &PostgresInstance) -> impl Iterator<Item = (&str, &str)> {
    let own = FIXED_IN.into_iter().filter(|(of, _)| of.contains(&instance.installation.major()));
    FIXED.into_iter().chain(own.map(|(_, parameter)| parameter))
}

/// Writes all configuration files. PostgreSQL reads them when it starts or reloads.
pub(crate) fn write(instance: &PostgresInstance, settings: &ServerSettings) -> io::Result<()> {
    let mut managed = managed_names(instance)?;
    managed.extend(settings.no_apply_delay.then(|| APPLY_DELAY.to_owned()));
    remove_managed(instance, &managed)?;
    instance.write_tls_files()?;
    hba::write(instance, settings.accepts_clients)?;
    let text = text(instance, settings, parameters::load(instance)?)?;
    replace_file(&instance.data.join(FILE), text.as_bytes())
}

impl PostgresInstance {
    /// Whether the server will support logical replication slots when it next starts.
    pub(crate) fn is_logical(&self) -> io::Result<bool> {
        const LEVEL: &str = "wal_level";
        // Since PostgreSQL 19, a logical slot raises the effective WAL level automatically.
        if self.installation.major() >= 19 && self.logical_slots().is_ok_and(|it| !it.is_empty()) {
            return Ok(true);
        }
        let level = parameters::load(self)?.remove(LEVEL).or_else(|| self.altered(LEVEL));
        let level = level.or_else(|| parameters::load_adopted(self).remove(LEVEL));
        Ok(level.is_some_and(|level| level.eq_ignore_ascii_case("logical")))
    }

    /// Lists the directories of the logical slots. A slot's state file starts with four 32-bit
    /// integers and the 64-byte slot name. The next field is the database OID, which is zero for a
    /// physical slot.
    pub(crate) fn logical_slots(&self) -> io::Result<Vec<PathBuf>> {
        let is_logical = |directory: &PathBuf| {
            let state = fs::read(directory.join("state")).unwrap_or_default();
            state.get(80..84).is_some_and(|database| database != [0; 4])
        };
        let directories = fs::read_dir(self.data.join("pg_replslot"))?.flatten();
        Ok(directories.map(|entry| entry.path()).filter(is_logical).collect())
    }

    /// The value set for this parameter with `ALTER SYSTEM`, if any.
    pub(crate) fn altered(&self, name: &str) -> Option<String> {
        let text = self.read_text(&self.data.join("postgresql.auto.conf")).ok()?;
        Some(value_in(&text, name)).filter(|value| !value.is_empty())
    }

    /// Whether PostgreSQL can keep subscribers from getting ahead of the standbys.
    pub(crate) fn has_failover_slots(&self) -> io::Result<bool> {
        Ok(self.installation.major() >= 17 && self.is_logical()?)
    }
}

/// The value of a parameter in a configuration file. The last occurrence takes precedence.
pub(crate) fn value_in(text: &str, name: &str) -> String {
    let value = text.lines().rev().find_map(|line| {
        let (key, value) = line.split_once('=')?;
        (key.trim() == name).then(|| value.trim())
    });
    let value = value.unwrap_or_default();
    let quoted = value.strip_prefix('\'').and_then(|value| value.strip_suffix('\''));
    quoted.unwrap_or(value).replace("''", "'").replace("\\\\", "\\")
}

/// Allows the commit fence to be disabled for repairs, but only through the cluster parameters.
const COMMIT_FENCE: &str = "pg_replica.commit_fence";

/// Returns the parameters that are managed by the node or the cluster. They may only be set in
/// `pg_replica.conf`.
pub(crate) fn managed_names(instance: &PostgresInstance) -> io::Result<BTreeSet<String>> {
    let archive_library = instance.backup_config().exists().then_some(&ARCHIVE_LIBRARY);
    let own = OWN_PARAMETERS.iter().chain([&COMMIT_FENCE]).chain(archive_library);
    let cluster = parameters::load(instance)?.into_keys().filter(|name| name != LIBRARIES);
    let too_low = minimums(instance)
        .into_iter()
        .filter_map(|(name, minimum)| is_below(&instance.altered(name)?, minimum).then_some(name));
    Ok(own.copied().chain(too_low).map(str::to_owned).chain(cluster).collect())
}

/// The minimum parameter values that the cluster needs to operate. Each member uses up to four
/// walsenders on the primary, and the node's own sessions are also walsenders. We allow for at
/// least five members, so that a cluster can grow to that size without a restart.
fn minimums(instance: &PostgresInstance) -> [(&'static str, usize); 3] {
    let members = hba::member_count(instance).max(5);
    [
        ("max_wal_senders", 10 + 4 * members),
        ("max_replication_slots", 5 + members),
        // One worker for the logical replication launcher, and one for the observer.
        ("max_worker_processes", 2),
    ]
}

fn is_below(value: &str, minimum: usize) -> bool {
    value.trim().parse().is_ok_and(|value: usize| value < minimum)
}

/// Builds the contents of `pg_replica.conf` from the given cluster parameters.
pub(crate) fn text(
    instance: &PostgresInstance,
    settings: &ServerSettings,
    mut cluster: BTreeMap<String, String>,
) -> io::Result<String> {
    cluster.remove(LIBRARIES);
    if let Some((_, command)) = cluster.iter_mut().find(|it| is_own_archive_command(it.0, it.1)) {
        let _ = write!(command, " --config={}", shell_word(&instance.backup_config()));
        // An archive_library would take precedence over our archive_command.
        cluster.extend(
            (instance.installation.major() >= 15).then(|| (ARCHIVE_LIBRARY.into(), String::new())),
        );
    }
    let adopted = parameters::load_adopted(instance);
    // Later entries override earlier ones.
    let mut all: BTreeMap<&str, String> = BTreeMap::new();
    all.extend(DEFAULTS.map(|(name, value)| (name, value.to_owned())));
    all.extend(LOG_FORMAT.map(|(name, value)| (name, value.to_owned())));
    all.insert("log_directory", instance.log_directory().display().to_string());
    all.insert(COMMIT_FENCE, "on".into());
    let keep_mb = WAL_KEEP_MB_MAX.min((instance.free_wal_bytes() / 8) >> 20);
    all.insert("wal_keep_size", format!("{keep_mb}MB"));
    if instance.is_logical()? {
        // Standbys hold copies of the logical slots, so the primary must keep the catalog rows that
        // those copies need.
        all.insert("hot_standby_feedback", "on".into());
    }
    if instance.has_failover_slots()? {
        all.insert(SUBSCRIBERS_WAIT_FOR, settings.subscribers_wait_for.clone());
    }
    all.extend(adopted.iter().chain(&cluster).map(|(name, value)| (name.as_str(), value.clone())));
    for (name, minimum) in minimums(instance) {
        if all.get(name).is_some_and(|value| is_below(value, minimum)) {
            all.insert(name, minimum.to_string());
        }
    }
    all.extend(owned(instance));
    all.extend(fixed(instance).map(|(name, value)| (name, value.to_owned())));
    all.extend(settings.no_apply_delay.then(|| (APPLY_DELAY, "0".to_owned())));
    if settings.skips_wal_zeroing {
        all.insert("wal_init_zero", "off".into());
    }
    all.insert(SLOT_LIMIT, settings.slot_limit_mb.map_or("-1".into(), |mb| mb.to_string()));
    all.insert(RELOAD_ID, settings.reload_id.to_string());
    all.insert(ACCEPTS_CLIENTS, settings.accepts_clients.to_string());
    all.extend(EMPTY.map(|name| (name, String::new())));
    all.extend(settings.replication(instance));
    let mut text = String::from("# Written by pg_replica, which overwrites changes.\n");
    for (name, value) in all {
        let _ = writeln!(text, "{name} = {}", quoted(&value));
    }
    Ok(text)
}

/// Quotes a value for a PostgreSQL configuration file. Newlines are escaped, so that a value cannot
/// inject another setting.
pub(crate) fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n"))
}

fn owned(instance: &PostgresInstance) -> [(&'static str, String); 11] {
    let [authority, _, own] = ServerTls::files(&instance.home).map(|it| it.display().to_string());
    [
        ("ssl_ca_file", authority),
        ("ssl_cert_file", own.clone()),
        ("ssl_key_file", own),
        ("hba_file", instance.hba_file().display().to_string()),
        ("hot_standby", "on".into()),
        // The node reads the server's messages to learn why an upstream refuses to stream.
        ("lc_messages", "C".into()),
        ("listen_addresses", instance.listen.clone()),
        ("port", instance.port.to_string()),
        ("recovery_target_timeline", "latest".into()),
        // The node recognizes sessions that are still authenticating by their process titles.
        ("update_process_title", "on".into()),
        ("cluster_name", format!("{} {}", instance.cluster, instance.node)),
    ]
}

/// Whether any of the [`REPLICATION`] parameters has been set with `ALTER SYSTEM`.
pub(crate) fn is_altered(instance: &PostgresInstance) -> bool {
    let text = instance.read_text(&instance.data.join("postgresql.auto.conf")).unwrap_or_default();
    without_managed(&text, &REPLICATION.map(String::from).into()).is_some()
}

/// Removes these parameters from `postgresql.auto.conf`.
fn remove_managed(instance: &PostgresInstance, names: &BTreeSet<String>) -> io::Result<()> {
    let file = instance.data.join("postgresql.auto.conf");
    // An unreadable file can be ignored, because PostgreSQL cannot read it either.
    match without_managed(&instance.read_text(&file).unwrap_or_default(), names) {
        Some(text) => replace_file(&file, text.as_bytes()),
        None => Ok(()),
    }
}

/// Removes the given parameters from `text`. Returns `None` if there is nothing to remove.
fn without_managed(text: &str, names: &BTreeSet<String>) -> Option<String> {
    let is_managed = |line: &&str| {
        names.contains(&line.split('=').next().unwrap_or_default().trim().to_ascii_lowercase())
    };
    if !text.lines().any(|line| is_managed(&line)) {
        return None;
    }
    let others: Vec<&str> = text.lines().filter(|line| !is_managed(line)).collect();
    Some(format!("{}\n", others.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_files_keep_everything_except_the_nodes_parameters() {
        let managed = OWN_PARAMETERS.iter().map(|name| (*name).to_owned()).collect();
        let auto = "# x\nwork_mem = '8MB'\nprimary_conninfo = 'host=old'\nfsync = 'off'\n";
        let kept = "# x\nwork_mem = '8MB'\n";
        assert_eq!(without_managed(auto, &managed).as_deref(), Some(kept));
        assert_eq!(without_managed(kept, &managed), None);
    }
}
