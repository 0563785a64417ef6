//! Generates the commented file for `pg_replica init` by substituting a member's values into
//! `keys.toml`.

use std::collections::BTreeMap;

use itertools::Itertools;
use pg_replica_protocol::control::Mode;

use super::format::host_and_port;
use super::keys::{SECTIONS, Section};
use super::{API_PORT, PEERS_PORT, POSTGRES_PORT};

/// Number of members to list if no hosts were given.
const MEMBERS: u64 = 3;

/// The user's choices for a generated configuration file.
#[derive(Clone, Debug)]
pub struct TemplateInput {
    /// The cluster's name.
    pub cluster: String,
    /// The member number. If it is not one of the initial members' numbers, the member joins an
    /// existing cluster.
    pub member: u64,
    /// The initial members' hosts, ordered by member number. When joining an existing cluster, the
    /// list contains only the local host. If the list is empty, three members share one host. An
    /// entry of the form `NAME=HOST` also sets the member's name.
    pub hosts: Vec<String>,
    /// The numbers and hosts of the existing members. Empty unless this member is joining a
    /// cluster.
    pub present: BTreeMap<u64, String>,
    /// The networks from which clients may connect.
    pub clients: Vec<String>,
    /// The replication mode, or `None` to leave it unset.
    pub mode: Option<Mode>,
    /// Whether to set `allow_single_copy`.
    pub allow_single_copy: bool,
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

    /// Returns a member's explicit name, if any, and its host.
    fn host_of(&self, number: u64) -> Option<(Option<&str>, &str)> {
        let at = if self.joins() { 0 } else { usize::try_from(number - 1).ok()? };
        let host = self.present.get(&number).or(self.hosts.get(at))?;
        Some(host.split_once('=').map_or((None, host), |(name, host)| (Some(name), host)))
    }

    /// The address of a member. Members on different hosts use the default ports; members that
    /// share a host need distinct ports.
    fn address(&self, number: u64, port: u16) -> String {
        let offset = u16::try_from(number).unwrap_or_default();
        let (host, port) = match self.host_of(number) {
            Some((_, host)) => (host, port),
            None => ("127.0.0.1", port.saturating_add(offset)),
        };
        format!("\"{}\"", host_and_port(host, port))
    }

    /// Builds the `pg_hba.conf` rules for remote clients. A new database already has local rules.
    fn hba(&self) -> String {
        let line = |net: &String| format!("\"hostssl all all {net} scram-sha-256\"");
        format!("[{}]", self.clients.iter().map(line).format(", "))
    }

    /// The keys that the file sets, with their values as TOML.
    fn values(&self) -> BTreeMap<String, String> {
        let Self { cluster, member, .. } = self;
        // Members that share a host need separate directories.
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
        if self.allow_single_copy {
            values.insert("settings.allow_single_copy".into(), "true".into());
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
            // A joining member gets the rules from the cluster.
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

/// Renders the file. The result is a valid configuration provided that the client networks are
/// valid.
#[must_use]
pub fn template(input: &TemplateInput) -> String {
    render(input, &input.values())
}

/// Renders the configuration file for a joining member. `model` must be a valid file from an
/// existing member. Its keys are copied, except for member-specific, host-specific and bootstrap
/// keys.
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

/// Flattens a table into dotted key names and TOML-formatted values.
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
        // Descriptions and commented-out keys appear only in the first member's section.
        for name in &names[1..] {
            let lines = section.keys.iter().filter_map(|key| line(name, key.name, values));
            paragraphs.push(format!("[{name}]\n{}", lines.format("\n")));
        }
    }
    paragraphs.join("\n\n") + "\n"
}

/// Renders a section with all of its keys and their descriptions.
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
