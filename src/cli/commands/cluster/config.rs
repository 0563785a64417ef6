//! `pg_replica config`: shows and changes cluster-wide settings.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use itertools::Itertools;
use pg_replica_node::api::requests::{ApiRequest, ApplySettings, Configure};
use pg_replica_node::api::{HbaPage, flatten_settings};
use pg_replica_protocol::diagnostic::HIDDEN;
use serde_json::{Value, json};

use crate::client::{ApiClient, ClientError};
use crate::config::read_settings_file;
use crate::screen::table;

use super::confirm;
use super::restart::restart_pending;

/// The subcommands of `pg_replica config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show all settings.
    Show,
    /// Show the client access rules in effect on a member, and where each one comes from.
    Hba,
    /// Change settings, for example: mode=quorum-sync max_lag_bytes=10MB
    /// timing.failover_timeout_ms=5000 parameters.jit=off backup.repository=/backup
    Set {
        /// Settings to change. An empty value removes a parameter or backup setting. Repeat
        /// hba=RULE for each pg_hba.conf rule; the new list replaces the previous one.
        #[arg(required = true, value_name = "KEY=VALUE")]
        settings: Vec<String>,
        /// Run `pg_replica restart --pending --yes` afterward.
        #[arg(long)]
        restart: bool,
        /// Apply the change even if it puts backups, backup encryption or the WAL archive at risk.
        #[arg(long)]
        yes: bool,
    },
    /// Apply the settings in a file. Settings that are not in the file are reset to their defaults.
    Apply {
        /// A TOML or JSON file that uses the keys shown by `pg_replica config show`.
        file: PathBuf,
        /// Validate the file and show what would change, without applying it.
        #[arg(long, conflicts_with = "restart")]
        dry_run: bool,
        /// Print the values of parameters and access rules, which may contain passwords.
        #[arg(long)]
        show_values: bool,
        /// Run `pg_replica restart --pending --yes` afterward.
        #[arg(long)]
        restart: bool,
        /// Apply the change even if it puts backups, backup encryption or the WAL archive at risk.
        #[arg(long)]
        yes: bool,
    },
}

pub(super) async fn run(command: ConfigCommand, client: &ApiClient) -> Result<(), ClientError> {
    // Ansible and the Helm chart log the output of `apply`.
    let is_logged = matches!(command, ConfigCommand::Apply { show_values: false, .. });
    let client = if is_logged { &client.redacting() } else { client };
    let restart = match command {
        ConfigCommand::Show => return client.show("/config", text).await,
        ConfigCommand::Hba => return client.show("/config/hba", hba_text).await,
        ConfigCommand::Set { settings, restart, yes } => {
            let patch = patch(&settings)?;
            let response = send_confirmed(Configure, patch, yes, client).await?;
            client.print_outcome(&response);
            restart
        }
        ConfigCommand::Apply { file, dry_run, restart, yes, .. } => {
            apply(&file, dry_run, yes, client).await.map_err(explain_hidden_text)?;
            restart
        }
    };
    if restart { restart_pending(true, false, client).await } else { Ok(()) }
}

fn explain_hidden_text(mut error: ClientError) -> ClientError {
    if let ClientError::Refused(why) | ClientError::Usage(why) = &mut error
        && why.contains(HIDDEN)
    {
        why.push_str("\nHINT: Add --show-values to see the hidden text.");
    }
    error
}

/// Sends the settings. If the cluster requires confirmation, this prompts the operator and then
/// resends the settings.
async fn send_confirmed<R: Into<ApiRequest>>(
    request: fn(Value) -> R,
    mut settings: Value,
    yes: bool,
    client: &ApiClient,
) -> Result<Value, ClientError> {
    let response = client.send_request(request(settings.clone())).await;
    let Err(ClientError::Unconfirmed(why)) = response else { return response };
    confirm(&format!("WARNING: {why}. Continue?"), yes)?;
    settings["confirm"] = true.into();
    client.send_request(request(settings)).await
}

async fn apply(
    file: &Path,
    dry_run: bool,
    yes: bool,
    client: &ApiClient,
) -> Result<(), ClientError> {
    let mut settings =
        read_settings_file(file).map_err(|why| ClientError::Usage(format!("{why:#}")))?;
    settings.insert("dry_run".into(), dry_run.into());
    let response = send_confirmed(ApplySettings, settings.into(), yes, client).await?;
    let lines = response["differences"].as_array().into_iter().flatten().map(plain).join("\n");
    client.print(
        &response,
        if lines.is_empty() { "The settings already match the file." } else { &lines },
    );
    Ok(())
}

/// Formats one line per setting, using the key names that `config set` accepts.
pub(super) fn text(settings: &Value) -> String {
    let mut rows = Vec::new();
    for (key, value) in flatten_settings(settings) {
        let values = value.as_array().cloned().unwrap_or(vec![value]);
        rows.extend(values.iter().map(|value| [key.clone(), plain(value)]));
    }
    table(rows)
}

fn hba_text(page: &HbaPage) -> String {
    let rows = page.rules.iter().map(|rule| {
        let source = rule.source.as_deref().unwrap_or("an earlier version of the rules");
        // `pg_hba.conf` pads its columns, which would make the table too wide.
        [rule.rule.split_whitespace().join(" "), format!("# {source}")]
    });
    format!("# Access rules on {}. The first matching rule applies.\n{}", page.member, table(rows))
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts `KEY=VALUE` arguments into the body of `PATCH /config`.
pub(super) fn patch(settings: &[String]) -> Result<Value, ClientError> {
    let mut patch = json!({});
    let mut rules = Vec::new();
    for setting in settings {
        let Some((key, value)) = setting.split_once('=') else {
            return Err(ClientError::Usage(format!(
                "invalid setting \"{setting}\"; expected KEY=VALUE, such as mode=quorum-sync"
            )));
        };
        let key = key.trim();
        // Do not trim `log_line_prefix`, because its trailing space is significant.
        let is_prefix = key.eq_ignore_ascii_case("parameters.log_line_prefix");
        let value = if is_prefix { value } else { value.trim() };
        let Some((group, name)) = key.split_once('.') else {
            if key == "hba" && !value.is_empty() {
                rules.push(value);
            }
            patch[key] = if key == "hba" { json!(rules) } else { scalar(value) };
            continue;
        };
        // An earlier argument such as `timing=1` may have set the group to a scalar.
        if !patch[group].is_object() {
            patch[group] = json!({});
        }
        patch[group][name] = match group {
            "parameters" | "backup" if value.is_empty() => Value::Null,
            "parameters" | "backup" => value.into(),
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
