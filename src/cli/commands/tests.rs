//! Checks the complete help against a snapshot and against `docs/reference/commands.md`.
//!
//! To accept changes, run `INSTA_UPDATE=always cargo test -p pg_replica_cli commands::`.

use clap::{Arg, Command};
use itertools::Itertools;
use pg_replica_node::api::fixtures::assert_reference;

use super::help::{GROUPS, command_line};

#[test]
fn the_command_line_is_consistent() {
    command_line().debug_assert();
}

#[test]
fn every_visible_command_is_in_one_group_of_the_help() {
    let mut program = command_line();
    program.build();
    let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
    let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    assert_eq!(grouped[0], "status");
    visible.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(visible, grouped, "add the command to `GROUPS` in help.rs, or hide it");
}

/// Captures the `--help` output of every command as users see it.
#[test]
fn help() {
    let mut program = command_line();
    program.build();
    let mut text = String::new();
    collect_help(&program, &mut text);
    insta::assert_snapshot!(text);
}

fn collect_help(command: &Command, text: &mut String) {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    *text += &format!("$ {name} --help\n{}\n\n", command.clone().render_long_help());
    for subcommand in command.get_subcommands().filter(|command| command.get_name() != "help") {
        collect_help(subcommand, text);
    }
}

#[test]
fn the_reference_lists_every_command() {
    let mut program = command_line();
    program.build();
    let mut commands = String::new();
    let mut shared = Vec::new();
    for name in GROUPS.iter().flat_map(|(_, names)| *names) {
        commands += &describe_command(program.find_subcommand(name).unwrap(), &mut shared);
    }
    assert_reference("commands.md", &(shared.into_iter().unique().join("") + &commands));
}

/// Generates the reference section for a command, or for each of its subcommands. Common options
/// are collected in `shared`, so that they are documented only once.
fn describe_command(command: &Command, shared: &mut Vec<String>) -> String {
    if command.get_name() == "help" {
        return String::new();
    } else if command.has_subcommands() {
        return command.get_subcommands().map(|it| describe_command(it, shared)).collect();
    }
    let name = command.get_bin_name().unwrap();
    let mut required = vec![name.to_owned()];
    let mut optional = Vec::new();
    let mut own = String::new();
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help") {
        let line = describe_argument(arg);
        let long = arg.get_long().unwrap_or_default();
        if arg.is_positional() || arg.is_required_set() {
            required.push(arg.to_string());
        }
        if arg.get_help_heading() == Some("Connection") {
            optional.push("[CONNECTION]".into());
            shared.push(line);
        } else if ["config", "set", "yes"].contains(&long) || arg.is_global_set() {
            optional.push(format!("[--{long}]"));
            shared.push(line);
        } else {
            own += &line;
        }
    }
    let usage = required.iter().chain(&optional).unique().join(" ");
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let title = name.trim_start_matches("pg_replica ");
    let about = about.trim_end_matches('.');
    format!("\n## {title}\n\n`{usage}`\n\n{about}.\n\n{own}").trim_end().to_owned() + "\n"
}

fn describe_argument(arg: &Arg) -> String {
    let variable = arg.get_env().map(|name| format!(", `{}`", name.to_string_lossy()));
    let variable = variable.unwrap_or_default();
    let default = match arg.get_default_values().first() {
        Some(value) if arg.get_action().takes_values() => {
            format!(" [default: {}]", value.to_string_lossy())
        }
        _ => String::new(),
    };
    format!("- `{arg}`{variable}: {}{default}.\n", arg.get_help().unwrap())
}
