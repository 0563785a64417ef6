//! A snapshot of the complete help.
//!
//! To accept changed texts: `INSTA_UPDATE=always cargo test -p pg_replica_cli commands::`.

use clap::{Command, CommandFactory};

use super::Cli;

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

/// `--help` of the program and of every subcommand, as users see it.
#[test]
fn help() {
    let mut program = Cli::command();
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
