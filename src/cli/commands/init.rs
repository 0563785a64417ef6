//! `pg_replica init`: generates a commented configuration file. It can also generate the
//! configuration files and certificates for a whole cluster.
#![allow(clippy::disallowed_methods, reason = "these are the operator's files, with other owners")]

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use itertools::Itertools;
use pg_replica_host::postgres::files::sibling;
use pg_replica_node::certificate_authority::{CertificatePlan, provide};
use pg_replica_protocol::control::Mode;
use pg_replica_protocol::ids::NodeId;

use crate::config::{Overrides, TemplateInput, for_new_member, read, template};
use crate::error::CliError;
use crate::screen::print;

use super::certs::LOCAL_HOSTS;

/// The arguments of `pg_replica init`.
#[derive(Args)]
pub(super) struct InitArgs {
    /// Name of the cluster.
    #[arg(long, default_value = "main")]
    cluster: String,
    /// This member's number. For an initial member, this is its position in --hosts. When joining
    /// an existing cluster, choose a number that the cluster has never used.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=999_999))]
    member: u64,
    /// Hosts of the initial members, ordered by member number. When joining an existing cluster,
    /// list only the new member's host. Members are named after their hosts. To name a member that
    /// is listed by IP address, write `db1=10.0.0.1`. Without this option, the generated file
    /// configures three members on this host.
    #[arg(long, value_delimiter = ',', value_name = "[NAME=]HOST,...")]
    hosts: Vec<String>,
    /// Numbers and hosts of the existing members. Use this option to join a running cluster. The
    /// new member initially trusts only these members.
    #[arg(long, value_delimiter = ',', value_name = "NUMBER=HOST,...", value_parser = parse_member)]
    #[arg(requires = "hosts", conflicts_with = "dir")]
    members: Vec<(u64, String)>,
    /// Networks from which clients may connect, such as 10.0.0.0/24. Clients must use TLS and a
    /// password. This sets the initial value of the `hba` cluster setting.
    #[arg(long, value_delimiter = ',', value_name = "NETWORK,...", requires = "hosts")]
    #[arg(conflicts_with = "members")]
    clients: Vec<String>,
    /// Replication mode: quorum-sync (the default) or async. In quorum-sync mode, commits wait for
    /// standbys.
    #[arg(long)]
    mode: Option<Mode>,
    /// In quorum-sync mode, keep accepting writes while no standby is available. Recommended for
    /// two database servers and a witness.
    #[arg(long, conflicts_with_all = ["members", "join"])]
    allow_single_copy: bool,
    /// File to write. An existing file is never overwritten.
    #[arg(long, value_name = "FILE", default_value = "pg_replica.toml")]
    output: PathBuf,
    /// Write the configuration files and certificates for all members to this directory, instead of
    /// writing a single file.
    #[arg(long, value_name = "DIR", requires = "hosts", conflicts_with_all = ["member", "output"])]
    dir: Option<PathBuf>,
    /// Add files for a new member to an existing --dir, in preparation for `pg_replica members add`
    /// or `members replace`. The configuration is copied from the most recently added member.
    #[arg(long, requires = "dir", conflicts_with_all = ["clients", "mode", "cluster"])]
    join: bool,
}

fn parse_member(text: &str) -> Result<(u64, String), &'static str> {
    let parsed = text.split_once('=').and_then(|(n, host)| Some((n.parse().ok()?, host.into())));
    parsed.ok_or("expected a member's number and its host, such as 1=10.0.0.1")
}

impl InitArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        if let Some(directory) = &self.dir {
            return if self.join {
                self.add_member(directory)
            } else {
                self.create_cluster(directory)
            };
        }
        self.check_hosts()?;
        let text = template(&self.template_input(self.member));
        let output = self.output.display().to_string();
        // Write the file only if the arguments produce a valid configuration.
        let config = read(&output, &text, &Overrides::default())
            .map_err(|bad| CliError::usage(format!("{output} was not written: {}", bad.what)))?;
        write_new(&self.output, &text).map_err(|error| {
            if error.kind() == ErrorKind::AlreadyExists {
                return CliError::usage(format!(
                    "{output} already exists and was not changed; choose another file with \
                     --output"
                ));
            }
            CliError::failed(format!("could not write {output}: {error}"))
        })?;
        let create = match &config.tls.secret_file {
            Some(file) => format!("(umask 077; openssl rand -hex 32 > {})", file.display()),
            None => {
                let cluster = &config.cluster;
                let nodes = config.members.keys().map(|node| node.0).join(",");
                format!("pg_replica certs --cluster {cluster} --members {nodes} --dir DIR")
            }
        };
        print(&format!(
            "Created {output}. Next steps:\n\
             1. Create the files listed under [tls], and make them readable by the service \
             user:\n    {create}\n\
             2. Check the configuration:\n    pg_replica check --config {output}\n"
        ));
        Ok(())
    }

    fn template_input(&self, member: u64) -> TemplateInput {
        let present = self.members.iter().filter(|(it, _)| *it != member).cloned().collect();
        TemplateInput {
            cluster: self.cluster.clone(),
            member,
            hosts: self.hosts.clone(),
            present,
            clients: self.clients.clone(),
            mode: self.mode,
            allow_single_copy: self.allow_single_copy,
        }
    }

    /// Creates one directory per member, containing the files to install in `/etc/pg_replica`. Also
    /// creates a `tls` directory, which holds the CA and all certificates and keys.
    fn create_cluster(&self, directory: &Path) -> Result<(), CliError> {
        let shown = directory.display();
        if directory.exists() {
            return Err(CliError::usage(format!(
                "{shown} already exists and was not changed; choose another directory with --dir"
            )));
        }
        let nodes = 1..=self.hosts.len() as u64;
        let texts: Vec<String> = nodes.map(|node| template(&self.template_input(node))).collect();
        let copies = write_members(directory, &texts)?;
        print(&format!(
            "Created {shown}. Next steps:\n\
             1. Copy the configuration and the certificates to the hosts:\n\
             {copies}\
             2. Start pg_replica on each host:\n    systemctl enable --now pg_replica\n\
             3. Keep {shown} in a safe place, because you will need it to add members.\n"
        ));
        Ok(())
    }

    /// Creates the directory for a joining member. Member numbers must not be reused, so the new
    /// member gets a higher number than any member that already has a certificate.
    fn add_member(&self, directory: &Path) -> Result<(), CliError> {
        let shown = directory.display();
        if self.hosts.len() != 1 {
            return Err(CliError::usage("with --join, --hosts must list only the new host"));
        }
        let config_of = |entry: fs::DirEntry| {
            let text = fs::read_to_string(entry.path().join("pg_replica.toml")).ok()?;
            Some((read("pg_replica.toml", &text, &Overrides::default()).ok()?, text))
        };
        let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
        let written = entries(directory)
            .filter_map(config_of)
            .sorted_by_key(|(it, _)| it.member)
            .collect_vec();
        let (last, model) = match written.last() {
            Some(newest) if directory.join("tls/ca.key").exists() => newest,
            _ => {
                return Err(CliError::usage(format!(
                    "{shown} is missing tls/ca.key or the member directories; specify the \
                     directory that `pg_replica init --dir` created for this cluster"
                )));
            }
        };
        let number = |it: fs::DirEntry| it.path().file_stem()?.to_str()?.parse::<NodeId>().ok();
        let highest =
            entries(&directory.join("tls")).filter_map(number).fold(last.member, NodeId::max);
        let mut input = self.template_input(highest.0 + 1);
        // Skip members that have been replaced by a newer member with the same name or host.
        let mut taken: Vec<&str> = self.hosts[0].split('=').collect();
        for (config, _) in written.iter().rev() {
            let host = config.me().peers.host();
            let name = config.me().name.as_deref();
            if !taken.iter().any(|it| *it == host || Some(*it) == name) {
                input.present.insert(config.member.0, host.to_owned());
            }
            taken.extend([host].into_iter().chain(name));
        }
        if input.present.is_empty() {
            input.present.insert(last.member.0, last.me().peers.host().to_owned());
        }
        let text = for_new_member(model, &input);
        let copy = write_members(directory, &[text])?;
        print(&format!(
            "Next steps:\n\
             1. Copy the configuration and the certificates to the host:\n\
             {copy}\
             2. Start pg_replica on that host:\n    systemctl enable --now pg_replica\n\
             3. Run `pg_replica members add` or `pg_replica members replace`.\n"
        ));
        Ok(())
    }

    /// Checks that `--hosts` includes this member, because the other members need its address.
    fn check_hosts(&self) -> Result<(), CliError> {
        let Self { member, hosts, .. } = self;
        let named = hosts.len() as u64;
        if named == 0 || *member <= named || (named == 1 && !self.members.is_empty()) {
            return Ok(());
        }
        Err(CliError::usage(format!(
            "--hosts does not include a host for member {member}; to join an existing cluster, \
             list only the new host and give the existing members in --members, for example \
             --member {member} --hosts 10.0.0.9 --members 1=10.0.0.1"
        )))
    }
}

/// Issues a certificate for each member, and writes the certificate and configuration file to a
/// directory named after that member. Returns the shell commands for copying the files to the
/// hosts.
fn write_members(directory: &Path, texts: &[String]) -> Result<String, CliError> {
    let configs = texts.iter().map(|text| read("pg_replica.toml", text, &Overrides::default()));
    let configs = configs.collect::<Result<Vec<_>, _>>();
    let configs =
        configs.map_err(|bad| CliError::usage(format!("nothing was written: {}", bad.what)))?;
    if configs.iter().any(|config| config.me().name.as_deref() == Some("tls")) {
        return Err(CliError::usage(
            "the name \"tls\" is reserved for the certificate directory; choose another name",
        ));
    }
    let local = LOCAL_HOSTS.iter().map(|host| (None, (*host).to_owned()));
    let own = configs.iter().map(|it| (Some(it.member), it.me().peers.host().to_owned()));
    let tls = directory.join("tls");
    let certificates = CertificatePlan {
        cluster: configs.first().map(|config| config.cluster.clone()).unwrap_or_default(),
        nodes: configs.iter().map(|config| config.member).collect(),
        hosts: local.chain(own).collect(),
        directory: tls.clone(),
        users: Vec::new(),
    };
    provide(&certificates).map_err(|why| CliError::failed(why.to_string()))?;
    let mut copies = String::new();
    for (config, text) in configs.iter().zip(texts) {
        let member = directory.join(config.names().of(config.member));
        let shown = member.display();
        let host = config.me().peers.host();
        // When replacing a member, keep its old directory under a different name.
        let old = sibling(&member, &format!("before-{}", config.member.0));
        let moved = if member.exists() { fs::rename(&member, old) } else { Ok(()) };
        let written = moved.and_then(|()| write_member(&member, &tls, config.member.0, text));
        written.map_err(|why| CliError::failed(format!("could not write {shown}: {why}")))?;
        // `scp -r` would clear the setgid bit on the host's `tls` directory, so `postgres` would be
        // unable to read any keys copied there later.
        copies.push_str(&format!(
            "    scp -p {shown}/pg_replica.toml root@{host}:/etc/pg_replica/\n    \
             scp -p {shown}/tls/* root@{host}:/etc/pg_replica/tls/\n"
        ));
    }
    Ok(copies)
}

/// Writes a new file, and fails if the file already exists. A partially written file is removed.
fn write_new(file: &Path, text: &str) -> io::Result<()> {
    let mut new = OpenOptions::new().write(true).create_new(true).open(file)?;
    let written = new.write_all(text.as_bytes()).and_then(|()| new.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(file);
    }
    written
}

/// Writes one member's configuration file, certificate and key, plus the CA certificate.
fn write_member(directory: &Path, tls: &Path, node: u64, text: &str) -> io::Result<()> {
    let own = directory.join("tls");
    fs::create_dir_all(&own)?;
    let file = directory.join("pg_replica.toml");
    write_new(&file, text)?;
    // Give `tls` the permissions that it needs on the target host, because some copy tools preserve
    // permissions.
    for (path, mode) in [(directory, 0o700), (&own, 0o2755), (&file, 0o644)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    for file in [format!("n{node}.crt"), format!("n{node}.key"), "ca.crt".to_owned()] {
        // `fs::copy` preserves the key's restrictive permissions.
        fs::copy(tls.join(&file), own.join(&file))?;
    }
    Ok(())
}
