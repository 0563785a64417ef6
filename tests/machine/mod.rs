//! For tests that need a real host: PostgreSQL's programs, a user to run them, and free ports.

use pg_replica_host::account::Account;
use pg_replica_host::ports;
use pg_replica_host::postgres::Installation;

/// PostgreSQL's programs; `None` if the test has to be skipped. `.cargo/with-postgres` sets
/// `WITHOUT_POSTGRES` if it cannot provide a server with the extension.
///
/// Call it once in a test, because the last line of `cargo test` counts the calls.
pub(crate) fn installation() -> Option<Installation> {
    if std::env::var_os("WITHOUT_POSTGRES").is_some() {
        summary::skipped();
        return None;
    }
    let found = Installation::find_any();
    Some(found.unwrap_or_else(|why| panic!("{why}; WITHOUT_POSTGRES=1 skips these tests")))
}

/// The user that runs the nodes and PostgreSQL if the test itself runs as root.
pub(crate) fn account() -> Option<Account> {
    let is_root = rustix::process::geteuid().is_root();
    // The nodes read the same variable. `.cargo/with-postgres` sets it if there is no `postgres`.
    let name = std::env::var("PG_REPLICA_POSTGRES_USER").unwrap_or_else(|_| "postgres".into());
    is_root.then(|| Account::named(&name).unwrap_or_else(|| panic!("there is no user {name}")))
}

/// Different ports on which no process listens.
pub(crate) fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    let free = ports::free(COUNT).expect("free ports");
    free.try_into().expect("`free` returns as many ports as requested")
}
