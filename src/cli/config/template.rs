//! The commented file that `pg_replica init` writes. It contains every key, with its description.

use std::collections::BTreeMap;
use std::fmt::Write;

use pg_replica_protocol::control::Mode;

use super::keys::{KEYS, Key, SECTIONS, ValueKind};
use super::{PEERS_PORT, POSTGRES_PORT};

/// How long a line of comments may be.
const COLUMNS_MAX: usize = 78;
/// How many members are listed if the user named no hosts.
const MEMBERS: u64 = 3;

/// What the user said about the node for which a file is written.
#[derive(Clone, Debug)]
pub struct TemplateInput {
    /// The cluster's name.
    pub cluster: String,
    /// The member's number. If it is higher than the number of first members, the node joins an
    /// existing cluster.
    pub node: u64,
    /// The hosts of the first members in the order of their numbers, or only the own host of a node
    /// that joins. If it is empty, the file lists three members on one host. `NAME=HOST` also names
    /// the member.
    pub hosts: Vec<String>,
    /// The networks from which clients may connect.
    pub clients: Vec<String>,
    /// When a commit is acknowledged; `None`: the file does not set it.
    pub mode: Option<Mode>,
}

impl TemplateInput {
    fn first_members(&self) -> u64 {
        if self.hosts.is_empty() { MEMBERS } else { self.hosts.len() as u64 }
    }

    fn joins(&self) -> bool {
        self.node > self.first_members()
    }

    fn listed_members(&self) -> Vec<u64> {
        if self.joins() { vec![self.node] } else { (1..=self.first_members()).collect() }
    }

    /// The name that a member was given, and its host.
    fn host_of(&self, number: u64) -> Option<(Option<&str>, &str)> {
        let at = if self.joins() { 0 } else { usize::try_from(number - 1).ok()? };
        let host = self.hosts.get(at)?;
        Some(host.split_once('=').map_or((None, host), |(name, host)| (Some(name), host)))
    }

    /// The addresses of a member. Members on different hosts use the default ports; members on one
    /// host each need their own.
    fn addresses(&self, number: u64) -> [(String, String); 2] {
        let [peers, postgres] = match self.host_of(number) {
            Some((_, host)) => [(host, PEERS_PORT), (host, POSTGRES_PORT)],
            None => {
                let offset = u16::try_from(number).unwrap_or_default();
                [("127.0.0.1", PEERS_PORT), ("127.0.0.1", POSTGRES_PORT)]
                    .map(|(host, port)| (host, port.saturating_add(offset)))
            }
        };
        let address = |(host, port): (&str, u16)| {
            let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
            format!("\"{host}:{port}\"")
        };
        [("peers".into(), address(peers)), ("postgres".into(), address(postgres))]
    }

    /// Lines for `pg_hba.conf`. A new database already has those for clients on the host itself.
    fn hba(&self) -> String {
        let line = |net: &String| format!("\"hostssl all all {net} scram-sha-256\"");
        format!("[{}]", self.clients.iter().map(line).collect::<Vec<_>>().join(", "))
    }

    /// The keys that the file sets, with their values as TOML.
    fn values(&self) -> BTreeMap<String, String> {
        let Self { cluster, node, .. } = self;
        // Several members on one host each need their own directories.
        let [state, data] = if self.hosts.is_empty() {
            [format!("/{cluster}-n{node}"), format!("{cluster}-n{node}")]
        } else {
            [String::new(), cluster.clone()]
        };
        let mut values = BTreeMap::from([
            ("cluster".to_owned(), format!("\"{cluster}\"")),
            ("node".to_owned(), node.to_string()),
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
            let port = super::API_PORT.saturating_add(u16::try_from(*node).unwrap_or_default());
            values.insert("api.listen".into(), format!("\"127.0.0.1:{port}\""));
            values.insert("tls.secret_file".into(), "\"/etc/pg_replica/tls/secret\"".into());
        } else {
            for (key, file) in [("ca", "ca.crt".into()), ("cert", format!("n{node}.crt"))] {
                values.insert(format!("tls.{key}"), format!("\"/etc/pg_replica/tls/{file}\""));
            }
            values.insert("tls.key".into(), format!("\"/etc/pg_replica/tls/n{node}.key\""));
            values.insert("postgres.socket_dir".into(), "\"/var/run/postgresql\"".into());
            values.insert("postgres.hba".into(), self.hba());
        }
        for number in self.listed_members() {
            if let Some((Some(name), _)) = self.host_of(number) {
                values.insert(format!("members.{number}.name"), format!("{name:?}"));
            }
            for (key, value) in self.addresses(number) {
                values.insert(format!("members.{number}.{key}"), value);
            }
        }
        values
    }
}

/// The text of the file. It is a valid configuration if the networks are.
#[must_use]
pub fn template(outline: &TemplateInput) -> String {
    write_all(outline, &outline.values())
}

fn write_all(outline: &TemplateInput, values: &BTreeMap<String, String>) -> String {
    let mut text = String::new();
    comment(
        &mut text,
        "Configuration of one pg_replica node. `pg_replica check` says whether it is valid. A line \
         such as `# join = false` shows the default value, or an example if there is no default; \
         remove the # to set the key. Environment variables and options override this file: \
         `data_dir` in [postgres] is also PG_REPLICA_POSTGRES_DATA_DIR=/data and \
         `--set postgres.data_dir=/data`.",
    );
    for (section, about) in SECTIONS {
        text.push('\n');
        comment(&mut text, about);
        if *section == "members.N" {
            for (at, number) in outline.listed_members().into_iter().enumerate() {
                if at > 0 {
                    text.push('\n');
                }
                let name = format!("members.{number}");
                write_section(&mut text, &name, section, values, at == 0);
            }
        } else {
            write_section(&mut text, section, section, values, true);
        }
    }
    text
}

/// The file of a member that joins: the settings of the valid file `model`, without what belongs to
/// that member, its host or the first start of the cluster.
pub(crate) fn for_new_member(model: &str, outline: &TemplateInput) -> String {
    const OWN: [&str; 10] = [
        "node",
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
    values.extend(outline.values().into_iter().filter(|(key, _)| is_own(key)));
    write_all(outline, &values)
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

/// Writes a section with its keys. Only the first member's section has descriptions, and keys that
/// are not set.
fn write_section(
    text: &mut String,
    name: &str,
    pattern: &str,
    values: &BTreeMap<String, String>,
    is_first: bool,
) {
    let keys: Vec<(&Key, String)> = KEYS
        .iter()
        .filter_map(|key| {
            let (section, last) = key.path.rsplit_once('.').unwrap_or(("", key.path));
            (section == pattern).then(|| (key, last.replace("NAME", "shared_buffers")))
        })
        .collect();
    if name.is_empty() {
        text.push('\n');
    } else {
        let _ = writeln!(text, "[{name}]");
    }
    for (at, (key, last)) in keys.into_iter().enumerate() {
        let full_name = if name.is_empty() { last.clone() } else { format!("{name}.{last}") };
        if is_first {
            if at > 0 {
                text.push('\n');
            }
            comment(text, key.about);
        }
        match values.get(&full_name).filter(|_| key.kind != ValueKind::Parameter) {
            Some(value) => {
                let _ = writeln!(text, "{last} = {value}");
            }
            None if is_first => {
                let _ = writeln!(text, "# {last} = {}", key.example());
            }
            None => {}
        }
    }
    let parameters = values.iter().filter(|_| name == "postgres.parameters");
    for (key, value) in parameters {
        if let Some(parameter) = key.strip_prefix("postgres.parameters.") {
            let _ = writeln!(text, "{parameter:?} = {value}");
        }
    }
}

/// Writes a text as lines of comments.
fn comment(text: &mut String, words: &str) {
    let mut line = String::from("#");
    for word in words.split_whitespace() {
        if line.len() + 1 + word.len() > COLUMNS_MAX {
            text.push_str(&line);
            text.push('\n');
            "#".clone_into(&mut line);
        }
        line.push(' ');
        line.push_str(word);
    }
    text.push_str(&line);
    text.push('\n');
}
