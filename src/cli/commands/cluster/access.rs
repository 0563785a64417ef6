//! `pg_replica access`: who may look at the cluster, and who may change it.

use clap::Subcommand;
use pg_replica_host::OsEntropy;
use pg_replica_node::api::requests::{GrantRole, RevokeRole};
use pg_replica_node::api::token_hash;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::control::{ANONYMOUS, AccessRole};
use serde_json::{Value, json};

use crate::client::{ApiClient, ClientError};
use crate::screen::{cell, headed_table};

pub(super) const ROLES: &str = "\
Roles:
  viewer    read the pages and the metrics, without the values of parameters
  operator  also switch over, fail over without losing data, pause, restart and reload
  admin     also change members, settings and rights, accept data loss, reinit and purge
The certificate of a member with data always has the role admin.";

/// The subcommands of `pg_replica access`.
#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// Show the names that have a role.
    List,
    /// Give a role to a name, replacing its earlier role.
    #[command(after_help = ROLES)]
    Grant {
        /// viewer, operator or admin.
        role: AccessRole,
        /// The DNS name in a certificate, such as alice.main.pg-replica; or a name for the token;
        /// or `anonymous`, for callers without either.
        name: String,
        /// Create a token and print it. The cluster keeps only its hash. An earlier token with this
        /// name stops working.
        #[arg(long)]
        token: bool,
    },
    /// Take the role away from a name, at once and on all members.
    Revoke {
        /// The name, as `pg_replica access list` shows it.
        name: String,
    },
    /// Show which role your own certificate or token has.
    Whoami,
}

pub(super) async fn run(command: AccessCommand, client: &ApiClient) -> Result<(), ClientError> {
    match command {
        AccessCommand::List => client.show("/access", list).await,
        AccessCommand::Whoami => {
            let text = |it: &Value| format!("{}: {}", cell(&it["identity"]), cell(&it["role"]));
            client.show("/whoami", text).await
        }
        AccessCommand::Grant { role, name, token: false } => {
            client.request(GrantRole { name, role, token_sha256: None }).await
        }
        AccessCommand::Grant { role, name, token: true } => {
            let token: String = (0..4).map(|_| format!("{:016x}", OsEntropy.next_u64())).collect();
            let grant = GrantRole { name, role, token_sha256: Some(token_hash(&token)) };
            client
                .send_request(grant)
                .await
                .map(|_| client.print(&json!({ "token": token }), &token))
        }
        AccessCommand::Revoke { name } => {
            // The name becomes a part of the request's path.
            if !name.chars().all(|it| it.is_ascii_alphanumeric() || ".-_".contains(it)) {
                return Err(ClientError::Usage(format!("{name:?} cannot have a role")));
            }
            client.request(RevokeRole(name)).await
        }
    }
}

fn list(grants: &Value) -> String {
    let row = |grant: &Value| {
        let proof = if grant["token"] == true { "token" } else { "certificate" };
        let proof = if grant["name"] == ANONYMOUS { "nothing" } else { proof };
        [cell(&grant["name"]), cell(&grant["role"]), proof.to_owned()]
    };
    headed_table(["NAME", "ROLE", "PROVEN BY"], grants.as_array().into_iter().flatten().map(row))
}
