//! Formats what `pg_replica restore` is about to do.

use std::collections::BTreeMap;

use itertools::Itertools;
use pg_replica_host::postgres::{AccessSource, Purpose, SavedCluster, SavedState};
use pg_replica_protocol::control::{Member, MemberKind, MemberTags, loggable_value};
use pg_replica_protocol::diagnostic::HIDDEN;
use pg_replica_protocol::ids::NodeId;

use crate::service::restored::PreparedRestore;

use super::table;

pub(crate) fn restore_text(PreparedRestore { restore, warnings }: &PreparedRestore) -> String {
    let mut rows = Vec::new();
    let mut add = |heading: &str, lines: Vec<String>| {
        let headings = [heading].into_iter().chain(std::iter::repeat(""));
        rows.extend(headings.zip(lines).map(|(heading, line)| [heading.to_owned(), line]));
    };
    let cluster = &restore.saved.cluster;
    add("command", vec![restore.command()]);
    if restore.purpose() == Purpose::NewCluster {
        add("members", cluster.members.iter().map(member_line).collect());
        add("settings", settings_lines(cluster));
        add("access", access_lines(&restore.saved));
    }
    let warnings = warnings.iter().map(|warning| format!("WARNING: {warning}"));
    [table(rows)].into_iter().chain(warnings).join("\n")
}

pub(crate) fn member_names(members: &BTreeMap<NodeId, Member>) -> String {
    members.iter().map(|(node, member)| name_of(*node, member)).join(", ")
}

fn name_of(node: NodeId, member: &Member) -> String {
    member.name.clone().unwrap_or_else(|| node.to_string())
}

fn member_line((node, member): (&NodeId, &Member)) -> String {
    let MemberTags { no_load_balance, no_sync, no_vote, delay_seconds } = member.tags;
    let details = [
        (true, format!("number {}", node.0)),
        (member.kind == MemberKind::Witness, "witness".into()),
        (member.no_failover, "no_failover".into()),
        (no_load_balance, "no_load_balance".into()),
        (no_sync, "no_sync".into()),
        (no_vote, "no_vote".into()),
        (delay_seconds > 0, format!("delay {delay_seconds} s")),
        (member.priority != Member::DEFAULT_PRIORITY, format!("priority {}", member.priority)),
    ];
    let details = details.into_iter().filter_map(|(applies, text)| applies.then_some(text));
    format!("{} at {} ({})", name_of(*node, member), member.address, details.format(", "))
}

fn settings_lines(cluster: &SavedCluster) -> Vec<String> {
    let settings = &cluster.settings;
    let mut lines = vec![format!("mode = {}", settings.mode)];
    lines.extend(settings.allow_single_copy.then(|| "allow_single_copy = true".into()));
    for (name, value) in &settings.parameters {
        lines.push(format!("parameters.{name} = {}", loggable_value(name, value)));
    }
    let repository = settings.backup.get("repository").map_or("(no backups)", String::as_str);
    lines.push(format!("backup.repository = {repository}"));
    lines
}

fn access_lines(SavedState { cluster, access, .. }: &SavedState) -> Vec<String> {
    let mut lines = vec![match access {
        AccessSource::Stanza { name, saved_at } => {
            format!("as saved in stanza {name} at {saved_at}")
        }
        AccessSource::Unknown { .. } => "NOT RESTORED".into(),
    }];
    for (name, grant) in &cluster.grants {
        let kind = if grant.token_hash.is_some() { "token " } else { "" };
        lines.push(format!("{kind}{name}: {}", grant.role));
    }
    lines.extend(cluster.settings.hba.iter().map(|rule| format!("hba: {}", without_options(rule))));
    for (file, rules) in &cluster.access_files {
        lines.extend(rules.lines().map(|rule| format!("{file}: {}", without_options(rule))));
    }
    lines
}

/// Hides an HBA rule's authentication options, because some of them (such as `ldapbindpasswd`)
/// contain passwords.
fn without_options(rule: &str) -> String {
    let rule = rule.split('#').next().unwrap_or_default();
    let words = rule.split_whitespace().take_while(|word| !word.contains('=')).join(" ");
    if rule.contains('=') { format!("{words} {HIDDEN}") } else { words }
}
