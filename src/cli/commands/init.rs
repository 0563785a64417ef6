//! `pg_replica init`: writes a configuration file with explanations, or everything that the members
//! of a new cluster need.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use itertools::Itertools;
use pg_replica_host::postgres::sibling;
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
    /// Number of this member: its position in --hosts, or a number that the cluster never used.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=999_999))]
    member: u64,
    /// Hosts of the initial members, in the order of their numbers. For a member that joins later,
    /// only its own host. A member is called after its host; to name one that has an IP address,
    /// write `db1=10.0.0.1`. Without this option, the file describes three members on this host.
    #[arg(long, value_delimiter = ',', value_name = "[NAME=]HOST,...")]
    hosts: Vec<String>,
    /// For a member that joins later: numbers and hosts of present members. It trusts only these.
    #[arg(long, value_delimiter = ',', value_name = "NUMBER=HOST,...", value_parser = parse_member)]
    #[arg(requires = "hosts", conflicts_with = "dir")]
    members: Vec<(u64, String)>,
    /// Networks from which clients may connect, such as 10.0.0.0/24. They need TLS and a password.
    /// This is the initial value of the cluster's setting `hba`.
    #[arg(long, value_delimiter = ',', value_name = "NETWORK,...", requires = "hosts")]
    #[arg(conflicts_with = "members")]
    clients: Vec<String>,
    /// Whether commits wait for standbys: quorum-sync (the default) or async.
    #[arg(long)]
    mode: Option<Mode>,
    /// File to write. An existing file is never overwritten.
    #[arg(long, value_name = "FILE", default_value = "pg_replica.toml")]
    output: PathBuf,
    /// Instead of one file, write a directory with the configuration files and certificates of all
    /// members.
    #[arg(long, value_name = "DIR", requires = "hosts", conflicts_with_all = ["member", "output"])]
    dir: Option<PathBuf>,
    /// Add the files of one more member to that directory, for `pg_replica members add` or
    /// `members replace`. It gets the configuration of the member that was written last.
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
        // Write the file only if the arguments lead to a valid configuration.
        let config = read(&output, &text, &Overrides::default())
            .map_err(|bad| CliError::usage(format!("{output} was not written: {}", bad.what)))?;
        write_new(&self.output, &text).map_err(|error| {
            if error.kind() == ErrorKind::AlreadyExists {
                return CliError::usage(format!(
                    "{output} exists already and was not changed; choose another file with --output"
                ));
            }
            CliError::failed(format!("cannot write {output}: {error}"))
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
            "{output} was written. Next steps:\n\
             1. Create what it names in [tls], readable for the user that runs the node:\n    \
             {create}\n\
             2. Check it:\n    \
             pg_replica check --config {output}\n"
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
        }
    }

    /// Writes a directory for each member, with the files for `/etc/pg_replica`, and the directory
    /// `tls` with everything that the certificate authority has.
    fn create_cluster(&self, directory: &Path) -> Result<(), CliError> {
        let shown = directory.display();
        if directory.exists() {
            return Err(CliError::usage(format!(
                "{shown} exists already and was not changed; choose another directory with --dir"
            )));
        }
        let nodes = 1..=self.hosts.len() as u64;
        let texts: Vec<String> = nodes.map(|node| template(&self.template_input(node))).collect();
        let copies = write_members(directory, &texts)?;
        print(&format!(
            "{shown} was written. Next steps:\n\
             1. Copy the configuration and the certificates to the hosts:\n{copies}\
             2. Start the node on each host:\n    systemctl enable --now pg_replica\n\
             3. Keep {shown} in a safe place: you need it to add a member.\n"
        ));
        Ok(())
    }

    /// Writes the directory of a member that joins, with a number for which no certificate was
    /// made.
    fn add_member(&self, directory: &Path) -> Result<(), CliError> {
        let shown = directory.display();
        if self.hosts.len() != 1 {
            return Err(CliError::usage("with --join, --hosts names only the new host"));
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
        // A later member with the same name or host has replaced the earlier one.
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
             1. Copy the configuration and the certificates to the host:\n{copy}\
             2. Start the node there:\n    systemctl enable --now pg_replica\n\
             3. Run `pg_replica members add` or `pg_replica members replace`.\n"
        ));
        Ok(())
    }

    /// Other members connect to the host that this file names for this member, so it must be there.
    fn check_hosts(&self) -> Result<(), CliError> {
        let Self { member, hosts, .. } = self;
        let named = hosts.len() as u64;
        if named == 0 || *member <= named || (named == 1 && !self.members.is_empty()) {
            return Ok(());
        }
        Err(CliError::usage(format!(
            "--hosts has no host for member {member}; if the member joins later, name only its own \
             host, and present members: --member {member} --hosts 10.0.0.9 --members 1=10.0.0.1"
        )))
    }
}

/// Writes a directory with its name for the member of each configuration, and the certificates.
/// Returns the commands that copy the directories to the hosts.
fn write_members(directory: &Path, texts: &[String]) -> Result<String, CliError> {
    let configs = texts.iter().map(|text| read("pg_replica.toml", text, &Overrides::default()));
    let configs = configs.collect::<Result<Vec<_>, _>>();
    let configs =
        configs.map_err(|bad| CliError::usage(format!("nothing was written: {}", bad.what)))?;
    if configs.iter().any(|config| config.me().name.as_deref() == Some("tls")) {
        return Err(CliError::usage(
            "`tls` is the directory of the certificates; choose another name",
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
        // The directory of the member that is being replaced.
        let old = sibling(&member, &format!("before-{}", config.member.0));
        let moved = if member.exists() { fs::rename(&member, old) } else { Ok(()) };
        let written = moved.and_then(|()| write_member(&member, &tls, config.member.0, text));
        written.map_err(|why| CliError::failed(format!("cannot write {shown}: {why}")))?;
        // `scp -r` would clear the setgid bit of the host's `tls` directory, and keys that are
        // copied there later would be unreadable for `postgres`.
        copies.push_str(&format!(
            "    scp -p {shown}/pg_replica.toml root@{host}:/etc/pg_replica/\n    \
             scp -p {shown}/tls/* root@{host}:/etc/pg_replica/tls/\n"
        ));
    }
    Ok(copies)
}

/// Writes a new file, or nothing if that fails.
fn write_new(file: &Path, text: &str) -> io::Result<()> {
    let mut new = OpenOptions::new().write(true).create_new(true).open(file)?;
    let written = new.write_all(text.as_bytes()).and_then(|()| new.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(file);
    }
    written
}

/// The files of one member.
fn write_member(directory: &Path, tls: &Path, node: u64, text: &str) -> io::Result<()> {
    let own = directory.join("tls");
    fs::create_dir_all(&own)?;
    let file = directory.join("pg_replica.toml");
    write_new(&file, text)?;
    // `tls` has the same mode as on the host, in case it is copied by a tool that preserves modes.
    for (path, mode) in [(directory, 0o700), (&own, 0o2755), (&file, 0o644)] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    for file in [format!("n{node}.crt"), format!("n{node}.key"), "ca.crt".to_owned()] {
        // The copy has the same mode.
        fs::copy(tls.join(&file), own.join(&file))?;
    }
    Ok(())
}
