//! `pg_replica renew`: creates new certificates for the members of a running cluster.
//!
//! All input comes from the running cluster, because the operator's files may be stale or lost.
//! Stale input could produce unusable certificates. A member's number changes whenever the member
//! is replaced. Clients such as Prometheus also reject a certificate that omits the host name they
//! connect to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use itertools::Itertools;
use pg_replica_host::postgres::files::replace_file;
use pg_replica_node::api::{MemberStatus, Status};
use pg_replica_node::certificate_authority::{CertificatePlan, is_certifiable, provide};
use pg_replica_protocol::certificate_names::member_name;
use pg_replica_protocol::ids::NodeId;
use serde::Serialize;
use serde_json::json;
use tokio::runtime::Builder;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use crate::client::{ApiArgs, ApiClient};
use crate::config::Address;
use crate::error::{CliError, start_runtime};
use crate::screen::{print_error, table};

use super::certs::LOCAL_HOSTS;

/// The arguments of `pg_replica renew`.
#[derive(Args)]
pub(super) struct RenewArgs {
    /// Directory for the new files. A new CA is created unless the directory contains ca.crt and
    /// ca.key.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Users or tools that also need a new certificate, such as alice.
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    users: Vec<String>,
    /// Members to skip because they are permanently lost.
    #[arg(long, value_delimiter = ',', value_name = "MEMBER,...")]
    skip: Vec<String>,
    #[command(flatten)]
    api: ApiArgs,
}

/// The certificate to be issued to one member.
#[derive(Serialize)]
struct Renewal {
    member: String,
    number: NodeId,
    /// Where to install the certificate.
    host: String,
    /// The host names and addresses for which the certificate is valid.
    valid_for: BTreeSet<String>,
}

impl RenewArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        // The responses determine what the CA signs, so they have to be authenticated.
        let client = ApiClient::new(&self.api).requiring_tls();
        let runtime = start_runtime(Builder::new_current_thread())?;
        let status = runtime.block_on(client.status())?;
        let renewals = runtime.block_on(self.plan(&client, &status))?;
        self.write(&status.cluster, &renewals)?;
        let rows = renewals.iter().map(|renewal| {
            let file = self.file_of(renewal.number).display().to_string();
            [renewal.member.clone(), file, renewal.valid_for.iter().join(", ")]
        });
        client.print(&json!(renewals), &table(rows));
        Ok(())
    }

    fn file_of(&self, number: NodeId) -> PathBuf {
        self.dir.join(format!("{number}.crt"))
    }

    async fn plan(&self, client: &ApiClient, status: &Status) -> Result<Vec<Renewal>> {
        let mut skipped = BTreeSet::new();
        for name in &self.skip {
            let member = status.member(name).with_context(|| format!("{name} is not a member"))?;
            skipped.insert(member.number);
        }
        let mut renewals = Vec::new();
        for member in status.members.iter().filter(|member| !skipped.contains(&member.number)) {
            let file = self.file_of(member.number);
            ensure!(!file.exists(), "{} already exists; choose another --dir", file.display());
            let renewal = plan_member(client, &status.cluster, member).await.map_err(|why| {
                anyhow::anyhow!(
                    "could not read the current certificate of {name}\n\
                     DETAIL: {why:#}\n\
                     HINT: Start {name}. If it is permanently lost, add --skip {name}.",
                    name = member.member
                )
            })?;
            renewals.push(renewal);
        }
        ensure!(!renewals.is_empty(), "there are no members to create certificates for");
        Ok(renewals)
    }

    /// Issues the certificates, and lists them in a `members` file so that a shell loop can
    /// distribute them.
    fn write(&self, cluster: &str, renewals: &[Renewal]) -> Result<(), CliError> {
        let mut plan = CertificatePlan {
            cluster: cluster.to_owned(),
            directory: self.dir.clone(),
            users: self.users.clone(),
            ..CertificatePlan::default()
        };
        let mut list = String::new();
        for Renewal { member, number, host, valid_for } in renewals {
            plan.nodes.push(*number);
            plan.hosts.extend(valid_for.iter().map(|name| (Some(*number), name.clone())));
            list += &format!("{member} {number} {host}\n");
        }
        provide(&plan)?;
        let file = self.dir.join("members");
        replace_file(&file, list.as_bytes())
            .with_context(|| format!("could not write {}", file.display()))?;
        Ok(())
    }
}

async fn plan_member(client: &ApiClient, cluster: &str, member: &MemberStatus) -> Result<Renewal> {
    let url = member.api.as_deref().context("the member is not reporting to the cluster")?;
    let response = client.probe(url).await?;
    let identity = member_name(member.number, cluster);
    ensure!(response.names.contains(&identity), "the certificate at {url} is not for {identity}");
    let certificate = response.certificate.context("the member sent no certificate")?;

    let host = host_of(&member.address).context("the member's address is invalid")?;
    let mut valid_for = BTreeSet::from_iter(response.names);
    valid_for.remove(&identity);
    valid_for.extend(addresses_in(&certificate)?.iter().map(IpAddr::to_string));
    valid_for.extend(LOCAL_HOSTS.map(String::from));
    valid_for.extend(host_of(&member.postgres));
    valid_for.insert(host.clone());
    // A certificate from another CA may contain names that our CA does not support, such as
    // wildcards.
    for name in valid_for.extract_if(.., |name| !is_certifiable(name)) {
        print_error(&format!(
            "WARNING: omitting unsupported name \"{name}\" from the certificate for {}",
            member.member
        ));
    }
    Ok(Renewal { member: member.member.clone(), number: member.number, host, valid_for })
}

fn host_of(address: &str) -> Option<String> {
    address.parse::<Address>().ok().map(|address| address.host().to_owned())
}

/// The IP addresses among the subject alternative names of a DER-encoded certificate.
fn addresses_in(certificate: &[u8]) -> Result<Vec<IpAddr>> {
    let certificate = Certificate::from_der(certificate).map_err(anyhow::Error::msg)?;
    let extension =
        certificate.tbs_certificate.get::<SubjectAltName>().map_err(anyhow::Error::msg)?;
    let mut addresses = Vec::new();
    for name in extension.into_iter().flat_map(|(_, names)| names.0) {
        let GeneralName::IpAddress(octets) = name else { continue };
        addresses.extend(<[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from));
        addresses.extend(<[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from));
    }
    Ok(addresses)
}
