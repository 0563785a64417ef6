//! `pg_replica certs`: creates a cluster's certificate authority (CA) and issues member and user
//! certificates.

use std::path::PathBuf;

use clap::Args;
use pg_replica_node::certificate_authority::{AuthorityError, CertificatePlan, provide_with};
use pg_replica_protocol::ids::NodeId;

use crate::config::read_secret;
use crate::error::CliError;
use crate::screen::print;

/// Every member certificate includes these host names, so that verification succeeds for local
/// clients.
pub(super) const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The arguments of `pg_replica certs`.
#[derive(Args)]
pub(super) struct CertsArgs {
    /// Name of the cluster.
    #[arg(long)]
    cluster: String,
    /// Numbers of the members that need a certificate. Existing certificates are kept.
    #[arg(long, value_delimiter = ',', required_unless_present = "users", value_name = "N,N,...",
          value_parser = clap::value_parser!(u64).range(1..=999_999))]
    members: Vec<u64>,
    /// Directory to write the files to.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Additional host names or addresses to include in the certificates. HTTP clients such as curl
    /// need them for host name verification. Use `2=db2.example.org` for one member, or
    /// `db.example.org` for all members. pg_replica itself does not need these names.
    #[arg(long, value_delimiter = ',', value_name = "[N=]HOST,...")]
    hosts: Vec<String>,
    /// Users or tools to create certificates for, such as alice. A certificate has no privileges
    /// until you assign it a role with `pg_replica access grant`.
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    users: Vec<String>,
    /// Derive the CA from the secret in this file, for a cluster that uses `tls.secret_file`. Use
    /// this to issue a certificate to a witness, which must not be given the secret itself.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
}

impl CertsArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        crate::config::check_cluster_name(&self.cluster)
            .map_err(|why| CliError::usage(why.to_string()))?;
        let mut hosts: Vec<_> = LOCAL_HOSTS.iter().map(|host| (None, (*host).to_owned())).collect();
        for host in &self.hosts {
            hosts.push(self.host_of_member(host)?);
        }
        let wanted = CertificatePlan {
            cluster: self.cluster,
            nodes: self.members.into_iter().map(NodeId).collect(),
            hosts,
            directory: self.dir,
            users: self.users,
        };
        let secret = self
            .secret_file
            .as_deref()
            .map(read_secret)
            .transpose()
            .map_err(|why| CliError::usage(format!("{why:#}")))?;
        let files = provide_with(&wanted, secret.as_ref())?;
        for provided in files {
            let action = if provided.kept { "kept   " } else { "created" };
            print(&format!("{action}  {}\n", provided.file.display()));
        }
        print(
            "Each certificate's private key is in the matching .key file.\n\
             Give each member ca.crt and its own certificate and key (for example n1.*).\n\
             Give each user ca.crt and their own certificate and key.\n\
             admin.crt has the admin role.\n\
             Keep ca.key in a safe place, and do not copy it to any member.\n",
        );
        Ok(())
    }

    /// Splits `2=db2.example.org` into the member and the host; `None` means all members.
    fn host_of_member(&self, host: &str) -> Result<(Option<NodeId>, String), CliError> {
        let Some((number, host)) = host.split_once('=') else {
            return Ok((None, host.to_owned()));
        };
        let number = number.parse().ok().filter(|number| self.members.contains(number));
        let number = number.ok_or_else(|| {
            CliError::usage(format!(
                "--hosts assigns {host} to a member that is not in --members; check the member \
                 number"
            ))
        })?;
        Ok((Some(NodeId(number)), host.to_owned()))
    }
}

impl From<AuthorityError> for CliError {
    fn from(error: AuthorityError) -> Self {
        match &error {
            AuthorityError::File { .. } | AuthorityError::Making(_) => {
                Self::failed(error.to_string())
            }
            AuthorityError::Half { .. }
            | AuthorityError::Foreign(_)
            | AuthorityError::ForeignAuthority { .. }
            | AuthorityError::User(_)
            | AuthorityError::Host(_) => Self::usage(error.to_string()),
        }
    }
}
