//! Lets `tests/interruptions` interrupt a procedure before each of its changes and syncs. The steps
//! are simply counted, so there is no list of failpoints to maintain.
//!
//! Only test builds have this feature. `INTERRUPT_AT=error@7` makes the seventh step of the
//! process fail, and with `kill@7` the process kills itself there.

use std::io;
use std::path::Path;

/// Announces that a file is about to be changed or synced.
#[cfg(not(feature = "interruptions"))]
pub(crate) fn step(_what: &str, _path: &Path) -> io::Result<()> {
    Ok(())
}

/// Announces that a file is about to be changed or synced.
#[cfg(feature = "interruptions")]
pub(crate) fn step(what: &str, path: &Path) -> io::Result<()> {
    use std::sync::atomic::{AtomicU32, Ordering};

    use rustix::io::Errno;
    use rustix::process::{Signal, getpid, kill_process};

    static STEPS: AtomicU32 = AtomicU32::new(0);

    let Ok(plan) = std::env::var("INTERRUPT_AT") else { return Ok(()) };
    let number = STEPS.fetch_add(1, Ordering::SeqCst) + 1;
    eprintln!("step {number}: {what} {}", path.display());
    if plan == format!("kill@{number}") {
        kill_process(getpid(), Signal::KILL)?;
    }
    if plan == format!("error@{number}") { Err(Errno::IO.into()) } else { Ok(()) }
}
