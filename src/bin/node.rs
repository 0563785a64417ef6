//! The program `pg_replica` under the name that the tests and scripts of this repository use.
//! Without a command, it starts the demo.

use std::process::ExitCode;

fn main() -> ExitCode {
    pg_replica_cli::main()
}
