//! The `pg_replica` binary, under the name used by this repository's tests and scripts. Running it
//! without a subcommand starts the demo.

use std::process::ExitCode;

fn main() -> ExitCode {
    pg_replica_cli::main()
}
