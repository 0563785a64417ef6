//! The program that runs on every member. Its subcommands are in `cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    pg_replica_cli::main()
}
