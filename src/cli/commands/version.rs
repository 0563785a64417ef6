//! `pg_replica version`.

use clap::Args;
use pg_replica_node::net::PROTOCOL;
use pg_replica_protocol::control::FORMAT;

use crate::error::CliError;
use crate::screen::print;

/// `pg_replica version` has no arguments.
#[derive(Args)]
pub(super) struct Version {}

impl Version {
    pub(super) fn run(self) -> Result<(), CliError> {
        let Self {} = self;
        let version = env!("CARGO_PKG_VERSION");
        print(&format!(
            "pg_replica {version}\n\
             control state version {FORMAT}\n\
             peer protocol version {PROTOCOL}\n"
        ));
        Ok(())
    }
}
