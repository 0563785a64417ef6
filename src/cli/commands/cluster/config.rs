//! `pg_replica config`: the settings of the cluster.

use clap::Subcommand;
use pg_replica_node::api::requests::Configure;
use serde_json::{Value, json};

use crate::client::{ApiClient, ClientError};
use crate::screen::table;

/// The subcommands of `pg_replica config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show all settings.
    Show,
    /// Change settings, for example: mode=quorum-sync max_lag_bytes=10MB timing.lease_ms=3000
    /// parameters.jit=off
    Set {
        /// Settings to change. An empty value removes a PostgreSQL parameter.
        #[arg(required = true, value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
}

pub(super) async fn run(command: ConfigCommand, client: &ApiClient) -> Result<(), ClientError> {
    match command {
        ConfigCommand::Show => client.show("/config", text).await,
        ConfigCommand::Set { settings } => {
            client.order(Configure(patch(&settings).map_err(ClientError::Usage)?)).await
        }
    }
}

/// One line per setting, with the keys that `set` accepts. Patroni's duplicate names are left out.
pub(super) fn text(settings: &Value) -> String {
    const DUPLICATES: [&str; 2] = ["synchronous_mode", "maximum_lag_on_failover"];
    let mut rows = Vec::new();
    for (key, value) in settings.as_object().into_iter().flatten() {
        let (group, value) = match key.as_str() {
            key if DUPLICATES.contains(&key) => continue,
            "postgresql" => ("parameters", &value["parameters"]),
            key => (key, value),
        };
        match value.as_object() {
            Some(all) => {
                rows.extend(all.iter().map(|(name, it)| [format!("{group}.{name}"), plain(it)]))
            }
            None => rows.push([key.clone(), plain(value)]),
        }
    }
    table(rows)
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts `KEY=VALUE` arguments into the body of `PATCH /config`.
pub(super) fn patch(settings: &[String]) -> Result<Value, String> {
    let mut patch = json!({});
    for setting in settings {
        let Some((key, value)) = setting.split_once('=') else {
            return Err(format!("{setting} is not KEY=VALUE, such as mode=quorum-sync"));
        };
        let (key, value) = (key.trim(), value.trim());
        let Some((group, name)) = key.split_once('.') else {
            patch[key] = scalar(value);
            continue;
        };
        // An earlier argument may have given the group itself a value.
        if !patch[group].is_object() {
            patch[group] = json!({});
        }
        patch[group][name] = match group {
            "parameters" if value.is_empty() => Value::Null,
            "parameters" => value.into(),
            _ => scalar(value),
        };
    }
    Ok(patch)
}

fn scalar(text: &str) -> Value {
    match text {
        "true" => true.into(),
        "false" => false.into(),
        "null" => Value::Null,
        text => text.parse::<u64>().map_or_else(|_| text.into(), Value::from),
    }
}
