//! `pg_replica rights`: who may look at the cluster, and who may change it.

use clap::{Args, Subcommand};
use pg_replica_host::OsEntropy;
use pg_replica_node::api::requests::{GrantRole, RevokeRole};
use pg_replica_node::api::token_hash;
use pg_replica_node::env::Entropy;
use pg_replica_protocol::control::{ANYBODY, AccessRole};
use serde_json::{Value, json};

use crate::client::{ApiArgs, ApiClient, ClientError};
use crate::screen::{print_json, print_line, table};

pub(super) const ROLES: &str = "\
Roles:
  viewer    read the pages and the metrics, without the values of parameters
  operator  also switch over, fail over without losing data, pause, restart and reload
  admin     also change members, settings and rights, accept data loss, reinit and purge
The certificate of a member with data always has the role admin.";

/// The arguments of `pg_replica rights`.
#[derive(Debug, Args)]
pub(crate) struct RightsArgs {
    #[command(subcommand)]
    command: RightsCommand,
    #[command(flatten)]
    pub(super) api: ApiArgs,
}

#[derive(Clone, Debug, Subcommand)]
enum RightsCommand {
    /// Show the names that have a role.
    List,
    /// Give a role to a name, replacing its earlier role.
    #[command(after_help = ROLES)]
    Grant {
        /// viewer, operator or admin.
        role: AccessRole,
        /// The DNS name in a certificate, such as alice.main.pg-replica; or a name for the token;
        /// or `anybody`, for callers without either.
        name: String,
        /// Create a token and print it. The cluster keeps only its hash. An earlier token with this
        /// name stops working.
        #[arg(long)]
        token: bool,
    },
    /// Take the role away from a name, at once and on all members.
    Revoke {
        /// The name, as `pg_replica rights list` shows it.
        name: String,
    },
    /// Show which role your own certificate or token has.
    Whoami,
}

pub(super) async fn run(args: &RightsArgs, client: &ApiClient) -> Result<(), ClientError> {
    match args.command.clone() {
        RightsCommand::List => show(client, &client.get("/rights").await?, list),
        RightsCommand::Whoami => show(client, &client.get("/whoami").await?, |answer| {
            format!("{}: {}", text(&answer["identity"]), text(&answer["role"]))
        }),
        RightsCommand::Grant { role, name, token } => {
            let random = || (0..4).map(|_| format!("{:016x}", OsEntropy.next_u64())).collect();
            let token: Option<String> = token.then(random);
            let token_sha256 = token.as_deref().map(token_hash);
            let answer = client.send_order(GrantRole { name, role, token_sha256 }).await?;
            match token {
                Some(token) => show(client, &json!({ "token": token }), |it| text(&it["token"])),
                None => client.print_outcome(&answer),
            }
        }
        RightsCommand::Revoke { name } => {
            // The name becomes a part of the request's path.
            if !name.chars().all(|it| it.is_ascii_alphanumeric() || ".-_".contains(it)) {
                return Err(ClientError::Usage(format!("{name:?} cannot have a role")));
            }
            client.print_outcome(&client.send_order(RevokeRole(name)).await?);
        }
    }
    Ok(())
}

fn show(client: &ApiClient, answer: &Value, for_people: impl Fn(&Value) -> String) {
    if client.json() { print_json(answer) } else { print_line(&for_people(answer)) }
}

fn list(grants: &Value) -> String {
    let mut rows = vec![["NAME", "ROLE", "PROVEN BY"].map(str::to_owned).to_vec()];
    for grant in grants.as_array().into_iter().flatten() {
        let proof = if grant["name"] == ANYBODY {
            "nothing"
        } else if grant["token"] == true {
            "token"
        } else {
            "certificate"
        };
        rows.push(vec![text(&grant["name"]), text(&grant["role"]), proof.to_owned()]);
    }
    table(&rows)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
