//! The top-level help, which groups the commands by task.
//!
//! `clap` supports only a single heading for subcommands, so this module formats the list itself.

use clap::{Command, CommandFactory};

use super::Cli;

/// The headings in the help output, and the commands listed under each. Every visible command must
/// appear in exactly one group.
pub(super) const GROUPS: [(&str, &[&str]); 8] = [
    ("Inspect the cluster", &["status", "explain", "history"]),
    ("Change the primary", &["switchover", "failover", "force-quorum", "pause", "resume", "drill"]),
    ("Change the cluster", &["config", "members", "access", "renew", "release", "upgrade"]),
    ("Maintain one member", &["can-stop", "restart", "reload", "reinit", "purge"]),
    ("Back up and restore", &["backup", "restore", "pgbackrest"]),
    ("Set up a member", &["init", "certs", "check", "adopt", "run", "container"]),
    ("Connect an application", &["router"]),
    ("Other commands", &["demo", "event-log", "version", "help"]),
];

/// The complete command-line definition, used for parsing, man pages and shell completions.
pub(super) fn command_line() -> Command {
    // `clap` does not add the `help` subcommand until `build` is called.
    let mut built = Cli::command();
    built.build();
    let style = *built.get_styles().get_header();
    let mut groups = String::new();
    for (task, names) in GROUPS {
        groups += &format!("{style}{task}:{style:#}\n");
        for command in names.iter().filter_map(|name| built.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            groups += &format!("  {:<12}  {about}\n", command.get_name());
        }
        groups.push('\n');
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n\
         {groups}{style}Options:{style:#}\n{{options}}{{after-help}}"
    );
    // The man page lists the commands in the same order.
    let names = GROUPS.iter().flat_map(|(_, names)| *names);
    let position =
        |name: &str| names.clone().position(|other| *other == name).unwrap_or(usize::MAX);
    Cli::command().help_template(template).mut_subcommands(|command| {
        let order = position(command.get_name());
        command.display_order(order)
    })
}
