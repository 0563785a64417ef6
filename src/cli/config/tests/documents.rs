//! The table of keys agrees with the documents, the settings and the template.

use pg_replica_protocol::control::Timing;

use super::super::entries::Entries;
use super::super::keys::{self, KEYS, Key, KeyDefault, SECTIONS, ValueKind};
use super::super::value::Value;
use super::*;

const DOCUMENT: &str = include_str!("../../../../docs/configuration.md");

fn row(key: &Key) -> String {
    let default = match key.default {
        KeyDefault::Required(_) => "required".to_owned(),
        KeyDefault::Optional(_) => "–".to_owned(),
        KeyDefault::Value(value) => format!("`{value}`"),
    };
    let name = key.path.rsplit('.').next().unwrap_or_default();
    format!("| `{name}` | {default} | {} |", key.about)
}

#[test]
fn docs_configuration_md_has_the_same_table_of_keys() {
    let mut expected = String::new();
    for (section, about) in SECTIONS {
        let title = if section.is_empty() {
            "At the top of the file".into()
        } else {
            format!("`[{section}]`")
        };
        expected.push_str(&format!("\n### {title}\n\n{about}\n\n"));
        expected.push_str("| key | required / default | description |\n|---|---|---|\n");
        for key in KEYS.iter().filter(|k| k.path.rsplit_once('.').map_or("", |p| p.0) == *section) {
            expected.push_str(&row(key));
            expected.push('\n');
        }
    }
    assert!(DOCUMENT.contains(&expected), "docs/configuration.md must contain:\n{expected}");
}

#[test]
fn every_key_has_a_section_a_description_and_a_valid_example() {
    for key in KEYS {
        let section = key.path.rsplit_once('.').map_or("", |path| path.0);
        assert!(SECTIONS.iter().any(|(name, _)| *name == section), "{}", key.path);
        assert!(key.about.ends_with('.') && key.about.len() > 15, "{}", key.path);
        let example = toml::de::DeValue::parse(key.example()).expect("an example is TOML");
        let accepted = key.kind.accept(Value::of(example.get_ref()));
        assert!(accepted.is_ok(), "{}: {accepted:?}", key.path);
        if let ValueKind::Choice(words) = key.kind {
            let described = words.iter().all(|word| key.about.contains(&format!("`{word}`")));
            assert!(described, "the description of {} must name {words:?}", key.path);
        }
    }
}

#[test]
fn every_key_has_its_own_environment_variable() {
    let mut seen = std::collections::BTreeSet::new();
    for key in KEYS {
        let path = key.path.replace('N', "3").replace("3AME", "work_mem");
        let variable = keys::variable(&path);
        assert!(seen.insert(variable.clone()), "{variable} is used twice");
        let rest = variable.strip_prefix(keys::PREFIX).unwrap();
        assert_eq!(keys::key_of_variable(rest).unwrap().1, path);
    }
    assert_eq!(
        keys::variable("postgres.parameters.a_b.c"),
        "PG_REPLICA_POSTGRES_PARAMETERS_A_B__C"
    );
}

#[test]
fn the_defaults_in_the_table_are_those_of_the_settings() {
    let entries = Entries::read("", "", &Overrides::default()).unwrap();
    let timing = serde_json::to_value(Timing::default()).unwrap();
    for (field, value) in timing.as_object().unwrap() {
        let default = entries.number(&format!("settings.{field}"));
        assert_eq!(default, value.as_u64(), "settings.{field}");
    }
    let settings = Settings::default();
    assert_eq!(entries.number("settings.max_lag_bytes"), Some(settings.max_lag_bytes));
    let mode = serde_json::to_value(settings.mode).unwrap();
    assert_eq!(entries.text("settings.mode").as_deref(), mode.as_str());
    let priority = u64::from(Member::DEFAULT_PRIORITY);
    assert_eq!(entries.number("members.1.priority"), Some(priority));
}

#[test]
fn the_template_is_valid_and_has_every_key() {
    for node in [1, 2, 3, 4, 77] {
        let text = template(&TemplateInput {
            cluster: "main".into(),
            node,
            hosts: Vec::new(),
            clients: Vec::new(),
            mode: None,
        });
        let config = read_text(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert_eq!((config.node.0, config.join), (node, node > 3));
        assert!(config.warnings().is_empty(), "{:?}", config.warnings());
        for key in KEYS {
            let last = key.path.rsplit('.').next().unwrap().replace("NAME", "shared_buffers");
            assert!(text.contains(&format!("{last} = ")), "{} is missing", key.path);
        }
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    }
}

#[test]
fn a_template_for_several_hosts_has_their_addresses_and_certificates() {
    let hosts = ["db1.example.org", "10.0.0.2", "fd00::3"].map(str::to_owned).to_vec();
    let text = template(&TemplateInput {
        cluster: "main".into(),
        node: 2,
        hosts,
        clients: Vec::new(),
        mode: None,
    });
    let config = read_text(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let peers: Vec<String> = config.members.values().map(|m| m.peers.to_string()).collect();
    assert_eq!(peers, ["db1.example.org:7400", "10.0.0.2:7400", "[fd00::3]:7400"]);
    assert_eq!(config.tls.unwrap().cert.to_str(), Some("/etc/pg_replica/tls/n2.crt"));
    assert_eq!(config.api.listen.to_string(), "10.0.0.2:8008");
}

#[test]
fn a_template_for_a_member_that_joins_has_its_own_address() {
    let hosts = vec!["10.0.0.4".to_owned()];
    let text = template(&TemplateInput {
        cluster: "main".into(),
        node: 4,
        hosts,
        clients: Vec::new(),
        mode: None,
    });
    let config = read_text(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let peers: Vec<String> = config.members.values().map(|m| m.peers.to_string()).collect();
    assert_eq!((config.join, peers), (true, vec!["10.0.0.4:7400".to_owned()]));
    assert_eq!(config.me().postgres.as_ref().unwrap().to_string(), "10.0.0.4:5432");
}

#[test]
fn the_template_is_valid_with_every_commented_key_set() {
    let text = template(&TemplateInput {
        cluster: "main".into(),
        node: 1,
        hosts: Vec::new(),
        clients: Vec::new(),
        mode: None,
    });
    let is_key = |line: &str| {
        let name = line.strip_prefix("# ").and_then(|rest| rest.split_once(" = "));
        // This template has the secret, which is the alternative to these files.
        let name = name.filter(|(name, _)| !["ca", "cert", "key"].contains(name));
        name.is_some_and(|(name, _)| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
    };
    let uncommented: Vec<&str> =
        text.lines().map(|line| if is_key(line) { &line[2..] } else { line }).collect();
    let config = read_text(&uncommented.join("\n")).unwrap();
    assert_eq!(config.postgres.unwrap().parameters["shared_buffers"], "256MB");
}
