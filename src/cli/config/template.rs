//! The commented file that `pg_replica init` writes. It is `keys.toml` with a member's values.

use std::collections::BTreeMap;

use itertools::Itertools;
use pg_replica_protocol::control::Mode;

use super::format::host_and_port;
use super::keys::{SECTIONS, Section};
use super::{API_PORT, PEERS_PORT, POSTGRES_PORT};

/// How many members are listed if the user named no hosts.
const MEMBERS: u64 = 3;

/// What the user said about the node for which a file is written.
#[derive(Clone, Debug)]
pub struct TemplateInput {
    /// The cluster's name.
    pub cluster: String,
    /// The member's number. If it is higher than the number of first members, the node joins an
    /// existing cluster.
    pub member: u64,
    /// The hosts of the first members in the order of their numbers, or only the own host of a node
    /// that joins. If it is empty, the file lists three members on one host. `NAME=HOST` also names
    /// the member.
    pub hosts: Vec<String>,
    /// For a node that joins: the numbers and hosts of present members.
    pub present: BTreeMap<u64, String>,
    /// The networks from which clients may connect.
    pub clients: Vec<String>,
    /// When a commit is acknowledged; `None`: the file does not set it.
    pub mode: Option<Mode>,
}

impl TemplateInput {
    fn initial_member_count(&self) -> u64 {
        if self.hosts.is_empty() { MEMBERS } else { self.hosts.len() as u64 }
    }

    fn joins(&self) -> bool {
        self.member > self.initial_member_count() || !self.present.is_empty()
    }

    fn listed_members(&self) -> Vec<u64> {
        match (self.joins(), self.hosts.is_empty()) {
            (false, _) => (1..=self.initial_member_count()).collect(),
            (true, true) => (1..=MEMBERS).chain([self.member]).collect(),
            (true, false) => {
                [self.member].into_iter().chain(self.present.keys().copied()).collect()
            }
        }
    }

    /// The name that a member was given, and its host.
    fn host_of(&self, number: u64) -> Option<(Option<&str>, &str)> {
        let at = if self.joins() { 0 } else { usize::try_from(number - 1).ok()? };
        let host = self.present.get(&number).or(self.hosts.get(at))?;
        Some(host.split_once('=').map_or((None, host), |(name, host)| (Some(name), host)))
    }

    /// The address of a member. Members on different hosts use the default ports; members on one
    /// host each need their own.
    fn address(&self, number: u64, port: u16) -> String {
        let offset = u16::try_from(number).unwrap_or_default();
        let (host, port) = match self.host_of(number) {
            Some((_, host)) => (host, port),
            None => ("127.0.0.1", port.saturating_add(offset)),
        };
        format!("\"{}\"", host_and_port(host, port))
    }

    /// Lines for `pg_hba.conf`. A new database already has those for clients on the host itself.
    fn hba(&self) -> String {
        let line = |net: &String| format!("\"hostssl all all {net} scram-sha-256\"");
        format!("[{}]", self.clients.iter().map(line).format(", "))
    }

    /// The keys that the file sets, with their values as TOML.
    fn values(&self) -> BTreeMap<String, String> {
        let Self { cluster, member, .. } = self;
        // Several members on one host each need their own directories.
        let [state, data] = if self.hosts.is_empty() {
            [format!("/{cluster}-n{member}"), format!("{cluster}-n{member}")]
        } else {
            [String::new(), cluster.clone()]
        };
        let mut values = BTreeMap::from([
            ("cluster".to_owned(), format!("\"{cluster}\"")),
            ("member".to_owned(), member.to_string()),
            ("state_dir".to_owned(), format!("\"/var/lib/pg_replica{state}\"")),
            ("postgres.data_dir".to_owned(), format!("\"/var/lib/postgresql/{data}\"")),
        ]);
        if let Some(mode) = self.mode {
            values.insert("settings.mode".into(), format!("\"{mode}\""));
        }
        if self.joins() {
            values.insert("join".into(), "true".into());
        }
        if self.hosts.is_empty() {
            values.insert("api.listen".into(), self.address(*member, API_PORT));
            values.insert("tls.secret_file".into(), "\"/etc/pg_replica/tls/secret\"".into());
        } else {
            for (key, file) in [("ca", "ca.crt".into()), ("cert", format!("n{member}.crt"))] {
                values.insert(format!("tls.{key}"), format!("\"/etc/pg_replica/tls/{file}\""));
            }
            values.insert("tls.key".into(), format!("\"/etc/pg_replica/tls/n{member}.key\""));
            values.insert("postgres.socket_dir".into(), "\"/var/run/postgresql\"".into());
            // A member that joins gets the rules from the cluster.
            if !self.joins() {
                values.insert("settings.hba".into(), self.hba());
            }
        }
        for number in self.listed_members() {
            if let Some((Some(name), _)) = self.host_of(number) {
                values.insert(format!("members.{number}.name"), format!("{name:?}"));
            }
            for (key, port) in [("peers", PEERS_PORT), ("postgres", POSTGRES_PORT)] {
                values.insert(format!("members.{number}.{key}"), self.address(number, port));
            }
        }
        values
    }
}

/// The text of the file. It is a valid configuration if the networks are.
#[must_use]
pub fn template(input: &TemplateInput) -> String {
    render(input, &input.values())
}

/// The file of a member that joins: the settings of the valid file `model`, without what belongs to
/// that member, its host or the first start of the cluster.
pub(crate) fn for_new_member(model: &str, input: &TemplateInput) -> String {
    const OWN: [&str; 10] = [
        "member",
        "zone",
        "join",
        "members.",
        "tls.cert",
        "tls.key",
        "adopt",
        "wait_for_",
        "peers.",
        "api.hosts",
    ];
    let mut values = BTreeMap::new();
    flatten("", &model.parse().unwrap_or_default(), &mut values);
    let is_own = |key: &String| OWN.iter().any(|own| key.starts_with(own));
    let is_for_any_host =
        |value: &String| ["\"*\"", "\"0.0.0.0"].iter().any(|it| value.starts_with(it));
    values
        .retain(|key, value| !is_own(key) && (!key.ends_with(".listen") || is_for_any_host(value)));
    values.extend(input.values().into_iter().filter(|(key, _)| is_own(key)));
    render(input, &values)
}

/// Collects the keys of a table by their full names, with their values as TOML.
fn flatten(prefix: &str, table: &toml::Table, values: &mut BTreeMap<String, String>) {
    for (key, value) in table {
        match value.as_table() {
            Some(inner) => flatten(&format!("{prefix}{key}."), inner, values),
            None => drop(values.insert(format!("{prefix}{key}"), value.to_string())),
        }
    }
}

fn render(input: &TemplateInput, values: &BTreeMap<String, String>) -> String {
    let mut paragraphs = Vec::new();
    for section in SECTIONS.iter() {
        let names = match section.name {
            "members.N" => {
                input.listed_members().iter().map(|it| format!("members.{it}")).collect()
            }
            name => vec![name.to_owned()],
        };
        paragraphs.push(render_section(section, &names[0], values));
        // Only the first member's section has descriptions, and keys that are not set.
        for name in &names[1..] {
            let lines = section.keys.iter().filter_map(|key| line(name, key.name, values));
            paragraphs.push(format!("[{name}]\n{}", lines.format("\n")));
        }
    }
    paragraphs.join("\n\n") + "\n"
}

/// A section under this name, with all of its keys and their descriptions.
fn render_section(section: &Section, name: &str, values: &BTreeMap<String, String>) -> String {
    let mut keys = section.keys.iter().map(|key| {
        let text = if key.is_parameter() {
            let set = values.iter().filter_map(|(name, value)| {
                Some(format!("\n{:?} = {value}", name.strip_prefix("postgres.parameters.")?))
            });
            format!("# shared_buffers = {}{}", key.example, set.format(""))
        } else {
            let unset = || format!("# {} = {}", key.name, key.example);
            line(name, key.name, values).unwrap_or_else(unset)
        };
        format!("{}\n{text}", key.about)
    });
    match name {
        "" => std::iter::once(section.about.to_owned()).chain(keys).join("\n\n"),
        name => format!("{}\n[{name}]\n{}", section.about, keys.join("\n\n")),
    }
}

/// The line that sets a key; `None` if it has no value.
fn line(section: &str, key: &str, values: &BTreeMap<String, String>) -> Option<String> {
    let value = values.get(format!("{section}.{key}").trim_start_matches('.'))?;
    Some(format!("{key} = {value}"))
}
