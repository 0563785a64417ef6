//! A snapshot of the complete help.
//!
//! To accept changed texts: `INSTA_UPDATE=always cargo test -p pg_replica_cli commands::`.

use clap::Command;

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
    assert_eq!(visible, grouped, "name the command in `GROUPS` of help.rs, or hide it");
}

/// `--help` of the program and of every subcommand, as users see it.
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
