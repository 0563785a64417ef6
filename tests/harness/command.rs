//! Running `pg_replica` and other programs, and checking what they print.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// The binary under test: `$CI_PROGRAM`, or else the `pg_replica` that cargo built with the test.
#[must_use]
pub fn program_path() -> PathBuf {
    if let Some(path) = std::env::var_os("CI_PROGRAM") {
        return path.into();
    }
    let test = std::env::current_exe().expect("the test has a path");
    test.ancestors().nth(2).expect("the test is in target/PROFILE/deps").join("pg_replica")
}

/// `pg_replica` with these arguments, not started yet.
pub fn program<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Command {
    let mut command = Command::new(program_path());
    command.args(arguments).stdin(Stdio::null());
    command
}

/// A program in a session of its own, as a service manager starts it.
///
/// Many kernels share the CPU among sessions (autogroup), and each PostgreSQL process has its own.
/// In the session of the test, all nodes and postmasters together would get as much CPU as a single
/// backend.
pub fn service_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("setsid");
    command.arg(program);
    command
}

/// Runs a command. Returns its exit code, and its standard output followed by its standard error.
#[track_caller]
pub fn code_and_text(command: &mut Command) -> (Option<i32>, String) {
    match command.output() {
        Ok(output) => (output.status.code(), text_of(&output)),
        Err(error) => panic!("cannot start {:?}: {error}", command.get_program()),
    }
}

pub(crate) fn text_of(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Runs a command, and returns what it prints: as an error if it fails.
#[track_caller]
pub fn outcome(command: &mut Command) -> Result<String, String> {
    let (code, text) = code_and_text(command);
    if code == Some(0) { Ok(text) } else { Err(text) }
}

/// Runs a command, and returns what it prints whether or not it fails.
#[track_caller]
pub fn printed(command: &mut Command) -> String {
    code_and_text(command).1
}

/// Runs a command that must end with this exit code, and returns what it prints.
#[track_caller]
pub fn exits_with(expected: i32, command: &mut Command) -> String {
    let (code, text) = code_and_text(command);
    assert_eq!(code, Some(expected), "{text}");
    text
}

/// Fails the test, showing the whole text, unless it contains `part`.
#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

/// A process that runs alongside the test, such as a client or a proxy. Dropping it kills it.
#[derive(Debug)]
pub struct Background {
    child: Child,
    log: PathBuf,
}

impl Background {
    /// Starts the command, with its standard output and error in the file `log`.
    #[track_caller]
    pub fn start(command: &mut Command, log: impl Into<PathBuf>) -> Self {
        let log = log.into();
        let output = File::create(&log).expect("the log can be created");
        let errors = output.try_clone().expect("the log can be shared");
        match command.stdin(Stdio::null()).stdout(output).stderr(errors).spawn() {
            Ok(child) => Self { child, log },
            Err(error) => panic!("cannot start {:?}: {error}", command.get_program()),
        }
    }

    #[must_use]
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// What it has printed so far.
    #[must_use]
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Whether it has not exited yet.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    #[track_caller]
    pub fn signal(&mut self, signal: Signal) {
        assert!(self.is_running(), "the process has exited: {}", self.output());
        kill_process(self.pid(), signal).expect("the test started it");
    }

    /// Waits until it exits, and returns what it printed: as an error if it failed.
    pub fn wait(mut self) -> Result<String, String> {
        let status = self.child.wait().expect("the test started it");
        if status.success() { Ok(self.output()) } else { Err(self.output()) }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            print_tail(&self.log);
        }
    }
}

/// Prints the end of a log, if it exists.
pub(crate) fn print_tail(log: &std::path::Path) {
    const LINES: usize = 80;
    let Ok(bytes) = fs::read(log) else { return };
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let tail = &lines[lines.len().saturating_sub(LINES)..];
    eprintln!("--- {} ---\n{}", log.display(), tail.join("\n"));
}
