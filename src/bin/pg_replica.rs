//! The binary that runs on every member. Its subcommands are implemented in `src/cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    pg_replica_cli::main()
}
