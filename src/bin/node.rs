//! The program `pg_replica` under the name that the tests and scripts of this repository use.

use std::process::ExitCode;

fn main() -> ExitCode {
    pg_replica_cli::main()
}
