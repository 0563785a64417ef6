//! The error type returned by subcommands, consisting of a message and an exit code.

use tokio::runtime::{Builder, Runtime};

use crate::client::ClientError;
use crate::config::ConfigError;

#[derive(Debug)]
pub(crate) struct CliError {
    pub(crate) message: String,
    pub(crate) exit_code: u8,
}

impl CliError {
    /// Invalid arguments or configuration (exit code 2).
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self { message: message.into(), exit_code: 2 }
    }

    /// A failure on this host (exit code 1).
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self { message: message.into(), exit_code: 1 }
    }

    /// An outcome that cannot be determined (exit code 3).
    pub(crate) fn unknown(message: impl Into<String>) -> Self {
        Self { message: message.into(), exit_code: 3 }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> Self {
        Self::failed(format!("{error:#}"))
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> Self {
        Self { exit_code: error.exit_code(), message: error.to_string() }
    }
}

pub(crate) fn start_runtime(mut builder: Builder) -> Result<Runtime, CliError> {
    let runtime = builder.enable_all().build();
    runtime.map_err(|why| CliError::failed(format!("could not start the async runtime: {why}")))
}
