//! `pg_replica config`: the settings of the cluster.

use clap::{Args, Subcommand};
use pg_replica_node::api::requests::Configure;
use serde_json::{Map, Value};

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{print_json, print_line, table};

/// The arguments of `pg_replica config`.
#[derive(Debug, Args)]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(super) command: ConfigCommand,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

/// The subcommands of `pg_replica config`.
#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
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

pub(super) async fn run(args: &ConfigArgs, client: &ApiClient) -> Result<(), ClientError> {
    match &args.command {
        ConfigCommand::Show => {
            let settings: Value = client.get("/config").await?;
            if client.json() {
                print_json(&settings);
            } else {
                print_line(&text(&settings));
            }
        }
        ConfigCommand::Set { settings } => {
            let body = patch(settings).map_err(ClientError::Usage)?;
            let response = client.send_order(Configure(body.into())).await?;
            client.print_outcome(&response);
        }
    }
    Ok(())
}

/// One line per setting, with the keys that `set` accepts. Patroni's duplicate names are left out.
pub(super) fn text(settings: &Value) -> String {
    const DUPLICATES: [&str; 2] = ["synchronous_mode", "maximum_lag_on_failover"];
    let mut rows = Vec::new();
    for (key, value) in settings.as_object().into_iter().flatten() {
        match value {
            _ if DUPLICATES.contains(&key.as_str()) => {}
            Value::Object(inner) if key == "postgresql" => {
                let parameters = inner.get("parameters").and_then(Value::as_object);
                for (name, value) in parameters.into_iter().flatten() {
                    rows.push(vec![format!("parameters.{name}"), plain(value)]);
                }
            }
            Value::Object(inner) => {
                let lines = inner.iter();
                rows.extend(lines.map(|(name, value)| vec![format!("{key}.{name}"), plain(value)]));
            }
            Value::Null
            | Value::Bool(_)
            | Value::Number(_)
            | Value::String(_)
            | Value::Array(_) => rows.push(vec![key.clone(), plain(value)]),
        }
    }
    table(&rows)
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts `KEY=VALUE` arguments into the body of `PATCH /config`.
pub(super) fn patch(settings: &[String]) -> Result<Map<String, Value>, String> {
    let mut patch = Map::new();
    for setting in settings {
        let Some((key, value)) = setting.split_once('=') else {
            return Err(format!("{setting} is not KEY=VALUE, such as mode=quorum-sync"));
        };
        let (key, value) = (key.trim(), value.trim());
        match key.split_once('.') {
            Some(("parameters", name)) => {
                let value = if value.is_empty() { Value::Null } else { value.into() };
                inner(&mut patch, "parameters").insert(name.to_owned(), value);
            }
            Some((group, name)) => {
                inner(&mut patch, group).insert(name.to_owned(), scalar(value));
            }
            None => {
                patch.insert(key.to_owned(), scalar(value));
            }
        }
    }
    Ok(patch)
}

fn inner<'a>(patch: &'a mut Map<String, Value>, group: &str) -> &'a mut Map<String, Value> {
    let entry = patch.entry(group.to_owned()).or_insert_with(|| Value::Object(Map::new()));
    if !entry.is_object() {
        *entry = Value::Object(Map::new());
    }
    entry.as_object_mut().expect("it was replaced by an object above")
}

fn scalar(text: &str) -> Value {
    match text {
        "true" => true.into(),
        "false" => false.into(),
        "null" => Value::Null,
        text => text.parse::<u64>().map_or_else(|_| text.into(), Value::from),
    }
}
