//! `/config`: renders the cluster settings as JSON, and converts JSON patches to requests.
//!
//! Settings that have a Patroni equivalent are also available under Patroni's name. Unknown keys
//! are rejected, so that an operator never relies on a setting that is silently ignored.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow, bail};
use itertools::Itertools;
use pg_replica_protocol::control::{
    ClusterRequest, Mode, Settings, SettingsChange, Timing, check_parameter, is_backup_secret,
    loggable_value,
};
use pg_replica_protocol::diagnostic::{Audience, HIDDEN};
use serde_json::{Map, Value, json};

/// Renders the settings as JSON. Values that could contain a password are hidden unless
/// `with_values` is set.
pub(in crate::api) fn show(settings: &Settings, with_values: bool) -> Value {
    let Settings { mut parameters, mut hba, mut backup, .. } = settings.clone();
    if !with_values {
        let values = parameters.values_mut().chain(&mut hba).chain(backup.values_mut());
        values.for_each(|value| HIDDEN.clone_into(value));
    }
    let synchronous = match settings.mode {
        Mode::Async => Value::Bool(false),
        Mode::QuorumSync => "quorum".into(),
    };
    json!({
        "version": settings.version,
        "mode": settings.mode,
        "synchronous_mode": synchronous,
        "allow_single_copy": settings.allow_single_copy,
        "max_lag_bytes": settings.max_lag_bytes,
        "maximum_lag_on_failover": settings.max_lag_bytes,
        "wait_for_all": settings.wait_for_all,
        "pause": settings.paused,
        "timing": settings.timing,
        "longest_lease_ms": settings.longest_lease_ms,
        "postgresql": { "parameters": parameters },
        "hba": hba,
        "backup": backup,
    })
}

/// Flattens a `/config` response into the dotted keys used by `pg_replica config set`. Backup
/// secrets are not redacted.
#[must_use]
pub fn flatten_settings(page: &Value) -> BTreeMap<String, Value> {
    let mut flat = BTreeMap::new();
    for (key, value) in page.as_object().into_iter().flatten() {
        let (key, value) = match key.as_str() {
            "synchronous_mode" | "maximum_lag_on_failover" => continue,
            "postgresql" => ("parameters", &value["parameters"]),
            key => (key, value),
        };
        match value.as_object() {
            Some(all) => flat
                .extend(all.iter().map(|(name, value)| (format!("{key}.{name}"), value.clone()))),
            None => {
                flat.insert(key.to_owned(), value.clone());
            }
        }
    }
    flat
}

/// Parses the contents of a settings file, using defaults for omitted settings.
pub fn read_settings(file: &Map<String, Value>) -> anyhow::Result<Settings> {
    let defaults = Settings::default();
    let ClusterRequest::Configure(change) = request(file, &defaults)? else {
        bail!("pause cannot be set in a settings file; use `pg_replica pause` instead");
    };
    Ok(defaults.after(&change)?)
}

/// Computes the change that turns `current` into `wanted`.
pub(super) fn change_to(wanted: &Settings, current: &Settings) -> SettingsChange {
    fn changed<T: Clone + PartialEq>(wanted: &T, current: &T) -> Option<T> {
        (wanted != current).then(|| wanted.clone())
    }
    SettingsChange {
        expected_version: Some(current.version),
        mode: changed(&wanted.mode, &current.mode),
        allow_single_copy: changed(&wanted.allow_single_copy, &current.allow_single_copy),
        timing: changed(&wanted.timing, &current.timing),
        max_lag_bytes: changed(&wanted.max_lag_bytes, &current.max_lag_bytes),
        wait_for_all: changed(&wanted.wait_for_all, &current.wait_for_all),
        parameters: changed_entries(&wanted.parameters, &current.parameters),
        hba: changed(&wanted.hba, &current.hba),
        backup: changed_entries(&wanted.backup, &current.backup),
    }
}

/// Returns one line of text for each setting that differs.
pub(super) fn differences(
    wanted: &Settings,
    current: &Settings,
    audience: Audience,
) -> Vec<String> {
    let flatten = |settings: &Settings| flatten_settings(&show(settings, true));
    let mut changed = changed_entries(&flatten(wanted), &flatten(current));
    changed.retain(|key, _| !["version", "pause", "longest_lease_ms"].contains(&key.as_str()));
    let shown = [current, wanted].map(|settings| match audience {
        Audience::Admin => flatten(settings),
        Audience::Public => flatten(&for_logs(settings.clone())),
    });
    let line = |key: &String| {
        let [old, new] = shown.each_ref().map(|all| match all.get(key) {
            None => "(not set)".into(),
            Some(value) if value == HIDDEN || is_backup_secret(key) => HIDDEN.into(),
            Some(value) => value.to_string(),
        });
        format!("{key}: {old} -> {new}")
    };
    changed.keys().map(line).collect()
}

/// Hides whatever might be a password or name a role, and keeps the ordinary values.
fn for_logs(mut settings: Settings) -> Settings {
    for (name, value) in &mut settings.parameters {
        *value = loggable_value(name, value).to_owned();
    }
    let is_plain = |rule: &str| {
        rule.split_whitespace().skip(1).take(2).all(|it| it == "all") && !rule.contains(['=', '#'])
    };
    let rules = settings.hba.iter_mut().filter(|rule| !is_plain(rule));
    let with_credentials = settings.backup.values_mut().filter(|value| value.contains('@'));
    rules.chain(with_credentials).for_each(|value| HIDDEN.clone_into(value));
    settings
}

fn changed_entries<T: Clone + PartialEq>(
    wanted: &BTreeMap<String, T>,
    current: &BTreeMap<String, T>,
) -> BTreeMap<String, Option<T>> {
    let keys = wanted.keys().chain(current.keys()).filter(|it| wanted.get(*it) != current.get(*it));
    keys.map(|key| (key.clone(), wanted.get(key).cloned())).collect()
}

/// Validates a patch and converts it to a request.
pub(super) fn request(
    patch: &Map<String, Value>,
    current: &Settings,
) -> anyhow::Result<ClusterRequest> {
    if patch.is_empty() {
        bail!("the patch is empty; specify at least one setting");
    }
    if let Some(pause) = patch.get("pause") {
        if patch.len() > 1 {
            bail!("pause cannot be combined with other settings; send it in a separate request");
        }
        let is_paused = pause.as_bool().or(pause.is_null().then_some(false));
        let is_paused =
            is_paused.with_context(|| format!("pause must be true or false, not {pause}"))?;
        return Ok(if is_paused { ClusterRequest::Pause } else { ClusterRequest::Resume });
    }
    let mut change = SettingsChange::default();
    for (key, value) in patch {
        read_setting(&mut change, key, value, current)?;
    }
    Ok(ClusterRequest::Configure(change))
}

fn read_setting(
    change: &mut SettingsChange,
    key: &str,
    value: &Value,
    current: &Settings,
) -> anyhow::Result<()> {
    match key {
        "version" | "expected_version" => change.expected_version = Some(number(key, value)?),
        "mode" => change.mode = Some(mode(value)?),
        "synchronous_mode" => change.mode = Some(synchronous_mode(value)?),
        "max_lag_bytes" | "maximum_lag_on_failover" => {
            change.max_lag_bytes = Some(bytes_of(key, value)?);
        }
        "allow_single_copy" => change.allow_single_copy = Some(flag(key, value)?),
        "synchronous_mode_strict" => change.allow_single_copy = Some(!flag(key, value)?),
        "wait_for_all" => change.wait_for_all = Some(flag(key, value)?),
        "timing" => {
            change.timing = Some(timing(value, &current.timing)?);
            // The request replaces all the timing settings at once, so pin the version to avoid
            // overwriting a concurrent change.
            change.expected_version.get_or_insert(current.version);
        }
        "parameters" => parameters(change, value)?,
        "backup" => change.backup = string_values(key, value, ["n", "y"])?,
        "hba" => {
            let lines = serde_json::from_value(value.clone());
            change.hba = Some(lines.ok().context("hba must be a list of pg_hba.conf lines")?);
        }
        "postgresql" => {
            let inner = value
                .as_object()
                .context("postgresql must be an object with a \"parameters\" key")?;
            for (key, value) in inner {
                if key != "parameters" {
                    bail!(
                        "unknown setting \"postgresql.{key}\"; only postgresql.parameters can be \
                         set"
                    );
                }
                parameters(change, value)?;
            }
        }
        "ttl" => {
            bail!("ttl is not supported; set timing.failover_timeout_ms (in milliseconds) instead")
        }
        "loop_wait" => {
            bail!("loop_wait is not supported; set timing.heartbeat_ms (in milliseconds) instead");
        }
        "retry_timeout" | "master_start_timeout" | "primary_start_timeout" => {
            bail!("{key} is not supported; set timing.restart_ms (in milliseconds) instead");
        }
        "master_stop_timeout" | "primary_stop_timeout" => {
            bail!("{key} is not supported; set timing.stop_ms (in milliseconds) instead");
        }
        "longest_lease_ms" => {
            bail!("longest_lease_ms cannot be set, because it is derived from timing.lease_ms");
        }
        other => {
            bail!(
                "unknown setting {other:?}; valid settings are mode, allow_single_copy, \
                 max_lag_bytes, wait_for_all, pause, timing, parameters, hba and backup"
            );
        }
    }
    Ok(())
}

fn flag(key: &str, value: &Value) -> anyhow::Result<bool> {
    value.as_bool().with_context(|| format!("{key} must be true or false, not {value}"))
}

fn number(key: &str, value: &Value) -> anyhow::Result<u64> {
    value.as_u64().with_context(|| format!("{key} must be a whole number, not {value}"))
}

fn bytes_of(key: &str, value: &Value) -> anyhow::Result<u64> {
    let parsed = value.as_u64().or_else(|| bytes(value.as_str()?));
    parsed.with_context(|| format!("{key} must be a number of bytes, such as 1048576 or \"1MB\""))
}

/// Parses a size such as `10MB`, `64kB` or `1048576`. As in PostgreSQL, units are powers of 1024.
pub(in crate::api) fn bytes(text: &str) -> Option<u64> {
    let text = text.trim();
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let number: u64 = text[..digits].parse().ok()?;
    let factor: u64 = match text[digits..].trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" | "k" => 1 << 10,
        "mb" | "m" => 1 << 20,
        "gb" | "g" => 1 << 30,
        "tb" | "t" => 1 << 40,
        _ => return None,
    };
    number.checked_mul(factor)
}

fn mode(value: &Value) -> anyhow::Result<Mode> {
    serde_json::from_value(value.clone())
        .map_err(|_| anyhow!("mode must be \"async\" or \"quorum-sync\", not {value}"))
}

fn synchronous_mode(value: &Value) -> anyhow::Result<Mode> {
    match (value, value.as_str()) {
        (Value::Bool(false) | Value::Null, _) | (_, Some("off")) => Ok(Mode::Async),
        (_, Some("quorum")) => Ok(Mode::QuorumSync),
        _ => Err(anyhow!(
            "synchronous_mode must be false or \"quorum\", not {value}; commits wait for a \
             quorum of standbys, never for a specific standby"
        )),
    }
}

fn timing(value: &Value, current: &Timing) -> anyhow::Result<Timing> {
    let wanted = value
        .as_object()
        .context("timing must be an object that maps setting names to durations in milliseconds")?;
    let mut all = json!(current);
    for (key, value) in wanted {
        if all.get(key).is_none() {
            let names = all.as_object().into_iter().flat_map(Map::keys).join(", ");
            bail!("unknown setting \"timing.{key}\"; valid timing settings are {names}");
        }
        all[key] = number(&format!("timing.{key}"), value)?.into();
    }
    serde_json::from_value(all).context("timing")
}

fn parameters(change: &mut SettingsChange, value: &Value) -> anyhow::Result<()> {
    for (name, text) in string_values("parameters", value, ["off", "on"])? {
        // Check the value now, before it is passed to the local PostgreSQL server for validation.
        // The Raft leader runs the same check, but by then PostgreSQL has already seen the value.
        if let Some(text) = &text {
            check_parameter(&name, text)?;
        }
        change.parameters.insert(name, text);
    }
    Ok(())
}

/// Converts a group of settings to strings. `flags` gives the spellings of `false` and `true`.
fn string_values(
    group: &str,
    value: &Value,
    flags: [&str; 2],
) -> anyhow::Result<BTreeMap<String, Option<String>>> {
    let all = value.as_object().with_context(|| format!("{group} must be an object"))?;
    let text = |key: &str, value: &Value| match value {
        Value::Null => Ok(None),
        Value::Bool(flag) => Ok(Some(flags[usize::from(*flag)].to_owned())),
        Value::Number(number) => Ok(Some(number.to_string())),
        Value::String(text) => Ok(Some(text.clone())),
        Value::Object(_) => Err(anyhow!(
            "{key} must not contain nested keys; if the name contains a dot, put it in quotes"
        )),
        Value::Array(_) => Err(anyhow!("{key} must be a string, a number, true, false or null")),
    };
    all.iter().map(|(key, value)| Ok((key.clone(), text(key, value)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patched(json: Value) -> anyhow::Result<ClusterRequest> {
        let Value::Object(patch) = json else { panic!("an object") };
        request(&patch, &Settings { version: 4, ..Settings::default() })
    }

    fn change(json: Value) -> SettingsChange {
        match patched(json) {
            Ok(ClusterRequest::Configure(change)) => change,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn bytes_are_read_with_the_units_of_postgres() {
        assert_eq!(bytes("10MB"), Some(10 << 20));
        assert_eq!(bytes(" 64 kB "), Some(64 << 10));
        assert_eq!(bytes("1048576"), Some(1 << 20));
        for wrong in ["", "MB", "-1", "1.5MB", "10XB", "99999999999999TB"] {
            assert_eq!(bytes(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn patronis_names_are_accepted_for_equal_settings() {
        assert_eq!(patched(json!({ "pause": true })).unwrap(), ClusterRequest::Pause);
        assert_eq!(patched(json!({ "pause": null })).unwrap(), ClusterRequest::Resume);
        let both = change(json!({
            "synchronous_mode": "quorum",
            "synchronous_mode_strict": false,
            "maximum_lag_on_failover": 33554432,
            "postgresql": { "parameters": { "work_mem": "8MB", "jit": false, "gone": null } },
        }));
        assert_eq!((both.mode, both.allow_single_copy), (Some(Mode::QuorumSync), Some(true)));
        assert_eq!(both.max_lag_bytes, Some(32 << 20));
        assert_eq!(both.parameters.get("jit"), Some(&Some("off".to_owned())));
        assert_eq!(both.parameters.get("gone"), Some(&None));
    }

    #[test]
    fn a_patch_of_one_duration_keeps_the_others() {
        let timing = change(json!({ "timing": { "lease_ms": 3000 } }));
        assert_eq!(timing.timing, Some(Timing { lease_ms: 3_000, ..Timing::default() }));
        assert_eq!(timing.expected_version, Some(4), "a concurrent change must not be overwritten");
    }

    #[test]
    fn an_invalid_patch_is_refused_with_a_remedy() {
        for (patch, remedy) in [
            (json!({}), "at least one"),
            (json!({ "ttl": 30 }), "timing.failover_timeout_ms"),
            (json!({ "synchronous_mode": true }), "quorum"),
            (json!({ "mode": "sync" }), "quorum-sync"),
            (json!({ "timing": { "lease": 3 } }), "lease_ms"),
            (json!({ "timing": { "lease_ms": -3 } }), "whole number"),
            (json!({ "pause": true, "mode": "async" }), "separate request"),
            (json!({ "postgresql": { "pg_hba": [] } }), "parameters"),
            (json!({ "parameters": { "primary_conninfo": "host=x" } }), "pg_replica sets it"),
            (json!({ "parameters": { "FSync": false } }), "pg_replica sets it"),
            (json!({ "parameters": { "a b": "x" } }), "not the name"),
            (json!({ "standby_cluster": {} }), "unknown setting"),
        ] {
            let error = format!("{:#}", patched(patch).unwrap_err());
            assert!(error.contains(remedy), "{error}");
        }
    }
}
