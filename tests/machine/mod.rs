//! For tests that need a real host: PostgreSQL's programs, a user to run them, and free ports.

use pg_replica_host::ports;
use pg_replica_host::postgres::{Account, Installation};

/// PostgreSQL's programs. If there are none, the test fails, unless `WITHOUT_POSTGRES` is set: then
/// this returns `None` and the test is skipped. Call it once in a test, because the last line of
/// `cargo test` counts these calls.
pub(crate) fn installation() -> Option<Installation> {
    match Installation::find_any() {
        Ok(installation) => Some(installation),
        Err(why) if std::env::var_os("WITHOUT_POSTGRES").is_some() => {
            eprintln!("skipped: {why}");
            summary::skipped();
            None
        }
        Err(why) => panic!("{why}; run ci/install, or set WITHOUT_POSTGRES=1 to skip these tests"),
    }
}

/// The user that runs PostgreSQL if the test itself runs as root, which PostgreSQL refuses to do.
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
