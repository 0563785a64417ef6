//! `pg_replica reload`, `reinit` and `purge`: operations on a single member's PostgreSQL server.

use clap::Args;
use pg_replica_node::api::requests::DirectRequest;
use pg_replica_protocol::ha::MemberRequest;

use super::confirm;
use crate::client::{ApiArgs, ApiClient, ClientError};

/// The arguments shared by `reload`, `reinit` and `purge`.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Name of the member, such as db2.
    pub member: String,
    /// Skip the confirmation prompt.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

pub(super) async fn reload(args: MemberArgs) -> Result<(), ClientError> {
    request(args, MemberRequest::Reload).await
}

pub(super) async fn purge(args: MemberArgs) -> Result<(), ClientError> {
    let question = format!(
        "Delete the old data directories and WAL retained on {}? They may contain rows that are \
         missing from the cluster. If nothing has been retained and a base backup is waiting for \
         disk space, the current data directory will be deleted instead.",
        args.member
    );
    confirm(&question, args.yes)?;
    request(args, MemberRequest::Purge).await
}

pub(super) async fn reinitialize(args: MemberArgs) -> Result<(), ClientError> {
    let member = &args.member;
    let question = format!(
        "Rebuild {member} from a new base backup? The old data directory will be retained, and \
         {member} will not be able to take over until the backup is complete."
    );
    confirm(&question, args.yes)?;
    request(args, MemberRequest::Reinitialize).await
}

async fn request(args: MemberArgs, request: MemberRequest) -> Result<(), ClientError> {
    ApiClient::new(&args.api).request(DirectRequest { member: args.member, request }).await
}
