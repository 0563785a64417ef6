//! `pg_replica access`: controls who may view or change the cluster.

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
  viewer    read status and metrics, but not parameter values
  operator  also switch over, fail over without losing data, pause, restart and reload
  admin     also change members, settings and access, accept data loss, reinit and purge
A data member's certificate always has the admin role.";

/// The subcommands of `pg_replica access`.
#[derive(Debug, Subcommand)]
pub(crate) enum AccessCommand {
    /// List the granted roles.
    List,
    /// Grant a role to a certificate or token, replacing any previous role.
    #[command(after_help = ROLES)]
    Grant {
        /// The role to grant: viewer, operator or admin.
        role: AccessRole,
        /// Who receives the role. Specify a certificate's DNS name (such as alice.main.pg-replica),
        /// a name for the new token, or `anonymous` for unauthenticated callers.
        name: String,
        /// Generate and print a token. The cluster stores only its hash. Any previous token with
        /// this name is revoked.
        #[arg(long)]
        token: bool,
    },
    /// Revoke a role, with immediate effect on all members.
    Revoke {
        /// The name, as shown by `pg_replica access list`.
        name: String,
    },
    /// Show the role granted to your certificate or token.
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
            // Validate the name here, because it becomes part of the URL path.
            if !name.chars().all(|it| it.is_ascii_alphanumeric() || ".-_".contains(it)) {
                return Err(ClientError::Usage(format!(
                    "{name:?} is not a valid certificate or token name"
                )));
            }
            client.request(RevokeRole(name)).await
        }
    }
}

fn list(grants: &Value) -> String {
    let row = |grant: &Value| {
        let proof = if grant["token"] == true { "token" } else { "certificate" };
        let proof = if grant["name"] == ANONYMOUS { "none" } else { proof };
        [cell(&grant["name"]), cell(&grant["role"]), proof.to_owned()]
    };
    headed_table(["NAME", "ROLE", "CREDENTIAL"], grants.as_array().into_iter().flatten().map(row))
}
