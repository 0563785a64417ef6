//! CPU scheduling priorities. The node and the guard run at a raised priority, because the lease
//! must be renewed on time even when the CPUs are saturated. PostgreSQL and other child processes
//! run at the priority that the node was started with.

use std::panic::resume_unwind;
use std::sync::OnceLock;
use std::{io, thread};

use rustix::process::{Pid, getpriority_process, setpriority_process};

/// The nice value for the node's threads, which need less than 1% of a CPU.
const RAISED: i32 = -10;

/// The nice value for child processes. This is normally the node's original nice value.
static USUAL: OnceLock<i32> = OnceLock::new();

/// Raises the calling thread's priority, if permitted. Threads spawned later inherit the priority,
/// as does the guard. Returns whether the thread now has a higher priority than PostgreSQL will
/// have.
pub fn raise() -> bool {
    let usual = *USUAL.get_or_init(|| getpriority_process(None).unwrap_or_default());
    // Without the required privilege, the priority stays unchanged.
    let _ = setpriority_process(None, RAISED);
    getpriority_process(None).is_ok_and(|now| now < usual)
}

/// Makes PostgreSQL and other child processes run at a lower priority than the node. Unlike raising
/// the node's priority, this requires no privileges. This is meant for containers, where priorities
/// only matter relative to other processes in the same container. Call it before [`raise`].
pub fn lower_programs() {
    USUAL.get_or_init(|| getpriority_process(None).unwrap_or_default() - RAISED);
}

/// Runs `work` at normal priority. This needs a new thread, because the current thread might not be
/// permitted to raise its priority again afterward.
pub(super) fn at_usual_priority<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let lowered = || {
        reset_priority(None);
        work()
    };
    thread::scope(|scope| {
        let working = thread::Builder::new().spawn_scoped(scope, lowered)?;
        Ok(working.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Resets a newly spawned child process to normal priority.
pub(super) fn make_program_usual(id: Option<u32>) {
    let pid = id.and_then(|id| Pid::from_raw(id.cast_signed()));
    if pid.is_some() {
        reset_priority(pid);
    }
}

fn reset_priority(process: Option<Pid>) {
    if let Some(usual) = USUAL.get() {
        // An error means that the process has already exited.
        let _ = setpriority_process(process, *usual);
    }
}
