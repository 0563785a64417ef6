//! `pg_replica pause` and `pg_replica resume`: switch automatic failover off and on.

use clap::Args;
use pg_replica_node::api::requests::Pause;

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{print_json, print_line};

/// The arguments of both subcommands.
#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn run(pause: bool, client: &ApiClient) -> Result<(), ClientError> {
    let response = client.send_order(Pause(pause)).await?;
    if client.json() {
        print_json(&response);
    } else if pause {
        print_line("Automatic failover is off. To switch it on again: pg_replica resume");
    } else {
        print_line("Automatic failover is on again.");
    }
    Ok(())
}
