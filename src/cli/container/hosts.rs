//! The hosts in `CLUSTER_MEMBERS`, and which of them this container is.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use pg_replica_protocol::control::MemberKind;
use pg_replica_protocol::health::Platform;

use crate::config::{MemberConfig, PEERS_PORT, POSTGRES_PORT};

use super::environment::Environment;
use super::{CliError, failed, log, platform};

/// The hosts listed in `CLUSTER_MEMBERS`.
pub(super) struct Hosts {
    pub(super) all: Vec<String>,
    /// The host in `CLUSTER_WITNESS`. The Helm chart names it even while it is not listed.
    witness: Option<String>,
}

/// The list of hosts, as one of them sees it.
#[derive(derive_more::Deref)]
pub(super) struct OwnHosts {
    #[deref]
    pub(super) hosts: Hosts,
    /// This container's one-based position in the list.
    pub(super) position: u64,
}

impl Hosts {
    pub(super) fn read(environment: &Environment) -> Result<Self, CliError> {
        let all = environment.required("CLUSTER_MEMBERS", "set it to the members' host names")?;
        Ok(Self {
            all: all.split(',').map(|host| host.trim().to_owned()).collect(),
            witness: environment.text("CLUSTER_WITNESS")?,
        })
    }

    pub(super) fn is_witness(&self, host: &str) -> bool {
        self.witness.as_deref() == Some(host)
    }

    /// Describes the member on one of the hosts.
    pub(super) fn member(&self, host: &str) -> anyhow::Result<MemberConfig> {
        let member = MemberConfig::on_host(host, PEERS_PORT, POSTGRES_PORT)?;
        if self.is_witness(host) {
            return Ok(MemberConfig { kind: MemberKind::Witness, postgres: None, ..member });
        }
        Ok(member)
    }

    /// The first host creates the database, so it cannot be the witness.
    fn check_witness(&self) -> Result<(), CliError> {
        let Some(witness) = &self.witness else { return Ok(()) };
        if self.all[1..].contains(witness) || platform() == Platform::Kubernetes {
            return Ok(());
        }
        Err(CliError::usage(format!(
            "CLUSTER_WITNESS={witness} is invalid; use one of the hosts in CLUSTER_MEMBERS, other \
             than the first"
        )))
    }

    /// Returns this container's one-based position in the list.
    fn own_position(&self, environment: &Environment) -> Result<u64, CliError> {
        let count = self.all.len() as u64;
        if let Some(number) = environment.text("CLUSTER_MEMBER")? {
            let known = number.parse().ok().filter(|number| (1..=count).contains(number));
            return known.ok_or_else(|| {
                CliError::usage(format!(
                    "CLUSTER_MEMBER={number} is not a valid member number; CLUSTER_MEMBERS has \
                     {count} hosts"
                ))
            });
        }
        let name = fs::read_to_string("/proc/sys/kernel/hostname")
            .map_err(failed("could not read the host name"))?;
        let name = name.trim_end();
        self.position_of(name).ok_or_else(|| {
            CliError::usage(format!(
                "CLUSTER_MEMBERS={} does not contain this container's host name \"{name}\"; \
                 correct the host name, or set CLUSTER_MEMBER to this member's number",
                self.all.join(",")
            ))
        })
    }

    /// Host names in the list may include a domain, as in `db-0.db`.
    fn position_of(&self, name: &str) -> Option<u64> {
        let is_own = |host: &String| host == name || host.split('.').next() == Some(name);
        self.all.iter().zip(1..).find(|(host, _)| is_own(host)).map(|(_, position)| position)
    }
}

impl OwnHosts {
    /// A host list that is read from a file can change at run time. If this container is not in
    /// that file yet, we wait for it to be added. Exiting would only put the pod in
    /// `CrashLoopBackOff`.
    pub(super) fn wait_until_listed(environment: &Environment) -> Result<Self, CliError> {
        let mut has_logged = false;
        loop {
            let hosts = Hosts::read(environment)?;
            hosts.check_witness()?;
            match hosts.own_position(environment) {
                Ok(position) => return Ok(Self { hosts, position }),
                Err(why) if environment.text("CLUSTER_MEMBERS_FILE")?.is_none() => return Err(why),
                Err(_) if has_logged => {}
                Err(_) => log(
                    "waiting: CLUSTER_MEMBERS_FILE does not list this container's host name; add \
                     it to the file or, if you use Helm, run `helm upgrade` with a higher \
                     `members` value",
                ),
            }
            has_logged = true;
            sleep(Duration::from_secs(1));
        }
    }

    pub(super) fn own(&self) -> &str {
        let own = self.all.iter().zip(1..).find(|(_, position)| *position == self.position);
        own.map_or("", |(host, _)| host)
    }

    pub(super) fn others(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(String::as_str).filter(|host| *host != self.own())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(witness: &str) -> Hosts {
        let members = ("CLUSTER_MEMBERS", "db-0.db, db-1.db,10.0.0.3");
        Hosts::read(&Environment::with(&[members, ("CLUSTER_WITNESS", witness)])).unwrap()
    }

    #[test]
    fn a_member_finds_its_number_by_its_host_name() {
        let hosts = hosts("");
        assert_eq!(hosts.position_of("db-1"), Some(2));
        assert_eq!(hosts.position_of("db-0.db"), Some(1));
        assert_eq!(hosts.position_of("db"), None);
        let set = |number| hosts.own_position(&Environment::with(&[("CLUSTER_MEMBER", number)]));
        assert_eq!(set("3").map_err(|error| error.message), Ok(3));
        assert!(set("4").unwrap_err().message.contains("has 3 hosts"));
    }

    #[test]
    fn the_witness_is_one_of_the_later_hosts_and_runs_no_postgres() {
        let accepted = ["10.0.0.3", "db-0.db", "typo"].map(|it| hosts(it).check_witness().is_ok());
        assert_eq!(accepted, [true, false, false]);
        let has_postgres = |host| hosts("10.0.0.3").member(host).unwrap().postgres.is_some();
        assert_eq!(["db-1.db", "10.0.0.3"].map(has_postgres), [true, false]);
    }
}
