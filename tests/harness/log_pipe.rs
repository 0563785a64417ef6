//! A pipe between a service's standard error and its log file, whose reader can stall.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeWriter, Write};
use std::process::Stdio;
use std::sync::Arc;
use std::thread;

use parking_lot::{Condvar, Mutex};

/// More than a pipe and the reader's buffer can hold.
const FILLER_BYTES: usize = 256 << 10;

/// The pipe. Its reader ends when this value and all writers are gone.
#[derive(Debug)]
pub struct LogPipe {
    writer: PipeWriter,
    stall: Arc<Stall>,
}

#[derive(Debug, Default)]
struct Stall {
    is_on: Mutex<bool>,
    ended: Condvar,
}

impl LogPipe {
    /// Starts to copy lines from a new pipe to `log`.
    pub fn new(mut log: File) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let stall = Arc::<Stall>::default();
        let pipe = Self { writer, stall: stall.clone() };
        thread::spawn(move || {
            for line in BufReader::new(reader).lines().map_while(Result::ok) {
                stall.ended.wait_while(&mut stall.is_on.lock(), |is_on| *is_on);
                if !line.is_empty() {
                    let _ = log.write_all(format!("{line}\n").as_bytes());
                }
            }
        });
        Ok(pipe)
    }

    /// The standard error for a service.
    pub fn stdio(&self) -> io::Result<Stdio> {
        self.writer.try_clone().map(Stdio::from)
    }

    /// Stops or resumes reading. A stall fills the pipe with empty lines, so that the very next
    /// write blocks.
    pub fn set_stalled(&self, is_stalled: bool) -> io::Result<()> {
        *self.stall.is_on.lock() = is_stalled;
        self.stall.ended.notify_all();
        if is_stalled {
            let mut writer = self.writer.try_clone()?;
            thread::spawn(move || writer.write_all(&vec![b'\n'; FILLER_BYTES]));
        }
        Ok(())
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        let _ = self.set_stalled(false);
    }
}
