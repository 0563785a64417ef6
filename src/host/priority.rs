//! The priority of the node's and the guard's threads. On a host whose processors are busy, they
//! still have to renew the lease in time. PostgreSQL and the programs that the node starts keep the
//! priority that the node was started with.

use std::panic::resume_unwind;
use std::sync::OnceLock;
use std::{io, thread};

use rustix::process::{Pid, getpriority_process, setpriority_process};

/// The nice value of the node's threads. Its own work takes less than one hundredth of a processor.
const RAISED: i32 = -10;

/// The nice value of programs: usually the one with which this process was started.
static USUAL: OnceLock<i32> = OnceLock::new();

/// Raises the priority of the calling thread, if the system grants that. The threads that it starts
/// inherit the priority, and so does the guard. Returns whether the thread now has a higher
/// priority than PostgreSQL will have.
pub fn raise() -> bool {
    let usual = *USUAL.get_or_init(|| getpriority_process(None).unwrap_or_default());
    // Without the permission, the thread keeps its priority.
    let _ = setpriority_process(None, RAISED);
    getpriority_process(None).is_ok_and(|now| now < usual)
}

/// Gives PostgreSQL and the other programs a lower priority than the node, which needs no
/// permission. This is for containers: there, priorities only compare the container's own
/// processes. Call it before [`raise`].
pub fn lower_programs() {
    USUAL.get_or_init(|| getpriority_process(None).unwrap_or_default() - RAISED);
}

/// Does work at the usual priority. That takes a new thread, because a thread may not be allowed to
/// raise its priority again.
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

/// Gives a program that was just started the usual priority.
pub(super) fn make_program_usual(id: Option<u32>) {
    let pid = id.and_then(|id| Pid::from_raw(id.cast_signed()));
    if pid.is_some() {
        reset_priority(pid);
    }
}

fn reset_priority(process: Option<Pid>) {
    if let Some(usual) = USUAL.get() {
        // An error means that the program has ended already.
        let _ = setpriority_process(process, *usual);
    }
}
