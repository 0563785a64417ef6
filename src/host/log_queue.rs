//! Writes the log to standard error without ever blocking the caller.
//!
//! Standard error is usually a pipe or a socket, so a write blocks if the reader stalls, as
//! journald or a container runtime may. If the event loop waited for that write, the primary could
//! not renew its lease, and a standby could not take part in a failover. Lines are therefore queued
//! and written by a separate thread. When the queue is full, new lines are dropped and counted.

#![allow(clippy::disallowed_methods, reason = "the simulator has no standard error")]

use std::collections::VecDeque;
use std::io::{self, Write};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Room for several thousand lines, which is more than a member normally logs in a day.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// How long an exiting process waits for the reader.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);
/// The guard locks its memory, so the thread's stack is kept small.
const STACK_BYTES: usize = 256 << 10;

static STDERR: LogQueue = LogQueue::new(|line| drop(io::stderr().write_all(line)));

/// Queues a line for standard error. The line must include its line break.
pub fn write(line: impl Into<Vec<u8>>) {
    STDERR.push(line.into());
}

/// Waits briefly until all queued lines have been written. Call this before the process exits.
pub fn flush() {
    STDERR.flush();
}

/// A writer that treats the bytes of each call as one line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Writer;

impl Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct LogQueue {
    sink: fn(&[u8]),
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`, plus that of the line being written.
    unwritten_bytes: usize,
    dropped_lines: u64,
    has_thread: bool,
}

impl LogQueue {
    const fn new(sink: fn(&[u8])) -> Self {
        let lines = VecDeque::new();
        let state = State { lines, unwritten_bytes: 0, dropped_lines: 0, has_thread: false };
        Self { sink, state: Mutex::new(state), changed: Condvar::new() }
    }

    fn push(&'static self, line: Vec<u8>) {
        let mut state = self.state.lock();
        if !state.has_thread {
            let thread = thread::Builder::new().name("log".into()).stack_size(STACK_BYTES);
            state.has_thread = thread.spawn(|| self.write_lines()).is_ok();
        }
        if state.unwritten_bytes >= QUEUED_BYTES_MAX {
            state.dropped_lines += 1;
            return;
        }
        state.unwritten_bytes += line.len();
        state.lines.push_back(line);
        self.changed.notify_all();
    }

    fn flush(&self) {
        let is_pending = |state: &mut State| state.unwritten_bytes > 0;
        self.changed.wait_while_for(&mut self.state.lock(), is_pending, FLUSH_LIMIT);
    }

    fn write_lines(&self) {
        let mut state = self.state.lock();
        loop {
            if let Some(line) = state.lines.pop_front() {
                MutexGuard::unlocked(&mut state, || (self.sink)(&line));
                state.unwritten_bytes -= line.len();
                self.changed.notify_all();
            } else if let dropped @ 1.. = std::mem::take(&mut state.dropped_lines) {
                MutexGuard::unlocked(&mut state, || {
                    tracing::warn!(
                        "dropped {dropped} log lines because nothing was reading the log"
                    );
                });
            } else {
                self.changed.wait(&mut state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_reader_blocks_no_writer_and_later_gets_the_oldest_lines_in_order() {
        static WRITTEN: Mutex<Vec<u8>> = Mutex::new(Vec::new());
        static QUEUE: LogQueue = LogQueue::new(|line| WRITTEN.lock().push(line[0]));
        let stall = WRITTEN.lock();
        for number in 0..10 {
            QUEUE.push(vec![number; QUEUED_BYTES_MAX / 4]);
        }
        assert_eq!(QUEUE.state.lock().dropped_lines, 6);
        drop(stall);
        QUEUE.flush();
        assert_eq!(*WRITTEN.lock(), [0, 1, 2, 3]);
    }
}
