//! The process that reads a node's standard error, such as journald or a container runtime.

use std::sync::{Arc, Mutex};

use crate::env::host::{Host, ProcessKind};
use crate::streams::lock;

/// The log reader of one host. Its clones are the same reader.
#[derive(Clone, Debug, Default)]
pub(super) struct LogReader(Arc<Mutex<State>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Reading,
    /// The pipe is full, so the next write blocks.
    Stalled,
    /// The node is blocked in a write.
    BlocksNode,
}

impl LogReader {
    pub(super) fn set_stalled(&self, is_stalled: bool, host: &Host) {
        let mut state = lock(&self.0);
        if !is_stalled && std::mem::take(&mut *state) == State::BlocksNode {
            host.resume(ProcessKind::Node);
        } else if is_stalled && *state == State::Reading {
            *state = State::Stalled;
        }
    }

    /// The node's event loop writes a line, and waits until the write has finished.
    pub(super) fn write_line(&self, host: &Host) {
        let mut state = lock(&self.0);
        if *state == State::Stalled {
            *state = State::BlocksNode;
            host.pause(ProcessKind::Node);
        }
    }
}
