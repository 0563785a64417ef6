//! Checks that `keys.toml` matches the structs, the reference manual and the generated template.

use std::collections::BTreeSet;

use itertools::Itertools;
use pg_replica_node::api::fixtures::assert_reference;
use serde_json::{Value, json};

use super::super::entries::Entries;
use super::super::keys::{Key, SECTIONS};
use super::*;

const REQUIRED: [&str; 4] = ["cluster", "member", "state_dir", "members.N.peers"];

/// Returns every configuration field with its default value.
fn fields() -> Value {
    let member: MemberConfig = serde_json::from_value(json!({ "peers": "host:1" })).unwrap();
    let mut fields = json!(ConfigFile::default());
    fields["members"]["N"] = json!(member);
    fields["postgres"]["parameters"]["NAME"] = Value::Null;
    fields
}

fn paths_in(section: &str, fields: &Value) -> BTreeSet<String> {
    let Some(fields) = fields.as_object() else { return [section[1..].to_owned()].into() };
    fields.iter().flat_map(|(name, it)| paths_in(&format!("{section}.{name}"), it)).collect()
}

fn is_required(key: &Key) -> bool {
    REQUIRED.contains(&&*key.path.join("."))
}

/// The default of a key in the struct, if it has one.
fn default_of(key: &Key) -> Option<Value> {
    let default = key.path.iter().fold(fields(), |section, part| section[part].clone());
    Some(default).filter(|default| !default.is_null() && !is_required(key))
}

fn sentences(comment: &str) -> String {
    comment.lines().map(|line| line.strip_prefix("# ").expect("a comment")).join(" ")
}

#[test]
fn keys_toml_has_the_fields_of_the_struct_and_their_defaults() {
    let described: BTreeSet<String> = keys::all().map(|key| key.path.join(".")).collect();
    let fields = paths_in("", &fields());
    let different = described.symmetric_difference(&fields).join(", ");
    assert!(different.is_empty(), "only one of keys.toml and format.rs has: {different}");
    for key in keys::all() {
        let Some(default) = default_of(key) else { continue };
        assert_eq!(key.example, default.to_string(), "{:?} in keys.toml", key.path);
    }
}

#[test]
fn the_reference_lists_every_key() {
    let mut expected = String::new();
    for section in &SECTIONS[1..] {
        let title = match section.name {
            "" => "At the top of the file".into(),
            name => format!("`[{name}]`"),
        };
        expected.push_str(&format!("\n### {title}\n\n{}\n\n", sentences(section.about)));
        for key in &section.keys {
            let without = if is_required(key) { " (required)" } else { "" };
            let default = default_of(key).map_or(without.into(), |value| format!(" (`{value}`)"));
            expected.push_str(&format!("- `{}`{default}: {}\n", key.name, sentences(key.about)));
        }
    }
    assert_reference("configuration.md", &expected);
}

#[test]
fn every_key_has_a_description_and_a_valid_example() {
    for key in keys::all() {
        assert!(key.about.ends_with('.') && key.about.len() > 17, "{:?}", key.path);
        let line = format!("{} = {}", name_of(key), key.example);
        let accepted = Entries::read("node.toml", &line, &Overrides::default());
        assert!(accepted.is_ok(), "{:?}: {accepted:?}", key.path);
    }
}

#[test]
fn exactly_the_keys_documented_as_required_are_required() {
    for omitted in keys::all() {
        let others = keys::all().filter(|key| key.path != omitted.path);
        let text = others.map(|key| format!("{} = {}", name_of(key), key.example)).join("\n");
        let decoded = Entries::read("node.toml", &text, &Overrides::default()).unwrap().decode();
        assert_eq!(decoded.is_err(), is_required(omitted), "{:?}", omitted.path);
    }
}

/// Catches a new field whose `deserialize_with` attribute was forgotten.
#[test]
fn every_key_rejects_an_invalid_value_of_its_own_type() {
    for key in keys::all() {
        let invalid = match key.example.as_bytes() {
            [b'"', b'/', ..] => "relative/path",
            [b'[', ..] => "['']",
            _ if key.name.ends_with("_ms") => "0",
            _ => "two\nlines",
        };
        let flag = format!("{}={invalid}", name_of(key));
        assert!(overrides(&[], &[&flag]).is_err(), "{flag}");
    }
}

#[test]
fn every_word_of_a_choice_is_described_and_can_be_decoded() {
    let mut choices = 0;
    for key in keys::all() {
        // The error for an enum lists its variants.
        let error = overrides(&[], &[&format!("{}=?", name_of(key))]).err();
        let message = error.map(|error| error.what).unwrap_or_default();
        let Some((_, list)) = message.split_once("expected `") else { continue };
        let words = list.strip_suffix("`, found `?`").unwrap().split("` or `");
        choices += 1;
        for word in words {
            let set = overrides(&[], &[&format!("{}={word}", name_of(key))]).unwrap();
            Entries::read("node.toml", VALID, &set).unwrap().decode().unwrap();
            assert!(key.about.contains(&format!("`{word}`")), "{:?} lacks {word}", key.path);
        }
    }
    assert!(choices >= 4, "{choices}");
}

#[test]
fn every_key_has_its_own_environment_variable() {
    let name_for = |variable: &str| keys::of_variable(&variable[keys::PREFIX.len()..]).unwrap();
    for name in keys::all().map(name_of) {
        assert_eq!(name_for(&variable_of(&name)), name);
    }
    assert_eq!(name_for("PG_REPLICA_POSTGRES_PARAMETERS_A_B__C"), "postgres.parameters.a_b.c");
}

#[test]
fn the_template_is_valid_and_has_every_key() {
    for member in [1, 2, 3, 4, 77] {
        let text = template(&TemplateInput {
            cluster: "main".into(),
            member,
            hosts: Vec::new(),
            present: [].into(),
            clients: Vec::new(),
            mode: None,
            allow_single_copy: false,
        });
        let config = read_text(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert_eq!((config.member.0, config.join), (member, member > 3));
        assert!(config.warnings().is_empty(), "{:?}", config.warnings());
        for key in keys::all() {
            let name = key.name.replace("NAME", "shared_buffers");
            assert!(text.contains(&format!("{name} = ")), "{:?} is missing", key.path);
        }
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    }
}

#[test]
fn a_template_for_several_hosts_has_their_addresses_and_certificates() {
    let hosts = ["db1.example.org", "10.0.0.2", "fd00::3"].map(str::to_owned).to_vec();
    let text = template(&TemplateInput {
        cluster: "main".into(),
        member: 2,
        hosts,
        present: [].into(),
        clients: Vec::new(),
        mode: None,
        allow_single_copy: false,
    });
    let config = read_text(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let peers: Vec<String> = config.members.values().map(|m| m.peers.to_string()).collect();
    assert_eq!(peers, ["db1.example.org:7400", "10.0.0.2:7400", "[fd00::3]:7400"]);
    assert_eq!(config.tls_files().unwrap().cert.to_str(), Some("/etc/pg_replica/tls/n2.crt"));
    assert_eq!(config.api_listen().to_string(), "10.0.0.2:8008");
}

#[test]
fn a_template_for_a_member_that_joins_has_its_own_address() {
    let hosts = vec!["10.0.0.4".to_owned()];
    let text = template(&TemplateInput {
        cluster: "main".into(),
        member: 4,
        hosts,
        present: [(1, "db1".into())].into(),
        clients: Vec::new(),
        mode: None,
        allow_single_copy: false,
    });
    let config = read_text(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let peers: Vec<String> = config.members.values().map(|m| m.peers.to_string()).collect();
    assert_eq!((config.join, peers), (true, vec!["db1:7400".into(), "10.0.0.4:7400".into()]));
    assert_eq!(config.me().postgres.as_ref().unwrap().to_string(), "10.0.0.4:5432");
}

#[test]
fn the_template_is_valid_with_every_commented_key_set() {
    let text = template(&TemplateInput {
        cluster: "main".into(),
        member: 1,
        hosts: Vec::new(),
        present: [].into(),
        clients: Vec::new(),
        mode: None,
        allow_single_copy: false,
    });
    let is_key = |line: &str| {
        let name = line.strip_prefix("# ").and_then(|rest| rest.split_once(" = "));
        // The template sets `secret_file`, which cannot be combined with these keys.
        let name = name.filter(|(name, _)| !["ca", "cert", "key"].contains(name));
        name.is_some_and(|(name, _)| name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
    };
    let uncommented: Vec<&str> =
        text.lines().map(|line| if is_key(line) { &line[2..] } else { line }).collect();
    let config = read_text(&uncommented.join("\n")).unwrap();
    assert_eq!(config.postgres.parameters["shared_buffers"], "256MB");
}
