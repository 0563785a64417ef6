//! Runs PostgreSQL's command-line tools (`initdb`, `pg_rewind`, `pg_waldump`, …) and classifies
//! their errors.

use std::io;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures_util::future::{Either, select, try_join};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::PostgresError;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::priority::make_program_usual;

/// The maximum number of output lines quoted in an error message.
const ERROR_LINES_MAX: usize = 3;

/// How long to keep reading after a command has failed. All of its output is already in the pipe by
/// then.
const OUTPUT_LIMIT: Duration = Duration::from_secs(1);

/// The CPU priority of a child process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildPriority {
    /// The same priority as PostgreSQL, so that the child cannot starve the node of CPU time.
    Normal,
    /// The node's own raised priority. This is used for short commands that could otherwise delay
    /// lease renewal.
    Inherited,
}

/// The output of a successful command.
pub(super) struct Printed {
    pub(super) stdout: String,
    pub(super) stderr: String,
}

/// Runs a command to completion, and kills it if the returned future is dropped.
pub(super) async fn run(command: Command) -> Result<Printed, PostgresError> {
    run_with(command, |_| false).await
}

/// Like [`run`], but passes each line of standard error to `consume_line` as it arrives. If the
/// callback returns `true`, the line is omitted from the result.
pub(super) async fn run_with(
    command: Command,
    consume_line: impl FnMut(&str) -> bool,
) -> Result<Printed, PostgresError> {
    execute(command, ChildPriority::Normal, consume_line).await
}

/// Like [`run`], at the given priority.
pub(super) async fn run_at(
    command: Command,
    priority: ChildPriority,
) -> Result<Printed, PostgresError> {
    execute(command, priority, |_| false).await
}

async fn execute(
    mut command: Command,
    priority: ChildPriority,
    mut consume_line: impl FnMut(&str) -> bool,
) -> Result<Printed, PostgresError> {
    let path = command.as_std().get_program().to_string_lossy().into_owned();
    let name = path.rsplit('/').next().unwrap_or(&path);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let running = async {
        let mut child = command.spawn()?;
        if priority == ChildPriority::Normal {
            make_program_usual(child.id());
        }
        let mut out = child.stdout.take();
        let err = child.stderr.take();
        let mut stdout = Vec::new();
        let mut stderr = String::new();
        let read_out = async {
            let Some(out) = &mut out else { return Ok(()) };
            out.read_to_end(&mut stdout).await.map(drop)
        };
        let read_err = async {
            let Some(err) = err else { return Ok(()) };
            let mut lines = BufReader::new(err).split(b'\n');
            while let Some(line) = lines.next_segment().await? {
                let line = String::from_utf8_lossy(&line);
                if !consume_line(&line) {
                    stderr.push_str(&line);
                    stderr.push('\n');
                }
            }
            Ok::<_, io::Error>(())
        };
        let status = wait_and_read(&mut child, try_join(read_out, read_err)).await?;
        Ok::<_, io::Error>((status, stdout, stderr))
    };
    let (status, stdout, stderr) = running.await.map_err(|error| {
        PostgresError::Transient(diagnostic!(
            "could not run {}: {}",
            Diagnostic::public(&path),
            error
        ))
    })?;
    if status.success() {
        return Ok(Printed { stdout: String::from_utf8_lossy(&stdout).into_owned(), stderr });
    }
    Err(classify(diagnostic!(
        "{} failed ({}): {}",
        Diagnostic::public(name),
        Diagnostic::public(status),
        error_lines(&stderr)
    )))
}

/// Waits for the command to exit and for its output to be read. A killed command such as
/// `pg_basebackup` can leave behind a child that holds the pipes open indefinitely.
async fn wait_and_read<T>(
    child: &mut Child,
    reading: impl Future<Output = io::Result<T>>,
) -> io::Result<ExitStatus> {
    let mut reading = pin!(reading);
    let ended = match select(&mut reading, pin!(child.wait())).await {
        Either::Left((read, _)) => read.map(|_| None)?,
        Either::Right((status, _)) => Some(status?),
    };
    match ended {
        None => child.wait().await,
        Some(status) if status.success() => reading.await.map(|_| status),
        Some(status) => {
            drop(timeout(OUTPUT_LIMIT, reading).await);
            Ok(status)
        }
    }
}

/// Extracts the last few error lines, skipping progress messages. If there are no error lines,
/// returns the last lines of the output.
pub(super) fn error_lines(output: &str) -> String {
    const SIGNS: [&str; 6] = ["error:", "ERROR:", "FATAL:", "PANIC:", "fatal:", "could not"];
    let lines: Vec<&str> = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let is_error = |line: &&str| SIGNS.iter().any(|sign| line.contains(sign));
    let errors: Vec<&str> = lines.iter().copied().filter(is_error).collect();
    let chosen = if errors.is_empty() { lines } else { errors };
    let from = chosen.len().saturating_sub(ERROR_LINES_MAX);
    chosen[from..].join("; ")
}

/// Decides from PostgreSQL's message whether a retry could succeed. Only errors that are known to
/// recur are treated as permanent.
pub(super) fn classify(why: Diagnostic) -> PostgresError {
    const PERMANENT: [&str; 11] = [
        "invalid page in block",
        "WAL contains references to invalid pages",
        "could not find common ancestor",
        "source and target clusters are from different systems",
        "database files are incompatible with server",
        "has wrong ownership",
        "could not locate required checkpoint record",
        "could not locate a valid checkpoint record",
        "could not find previous WAL record",
        "requested WAL segment",
        "requested timeline",
    ];
    if PERMANENT.iter().any(|sign| why.reveal().contains(sign)) {
        PostgresError::Permanent(why)
    } else {
        PostgresError::Transient(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_killed_program_has_failed_although_its_child_keeps_the_output_open() {
        let mut command = Command::new("sh");
        // The background child exits once its output pipe is closed.
        command.args(["-c", "echo oops >&2; while echo; do sleep 0.1; done & kill -9 $$"]);
        let ended = timeout(Duration::from_secs(20), run(command)).await.expect("it has ended");
        assert!(ended.is_err_and(|why| why.to_string().contains("oops")));
    }

    #[tokio::test]
    async fn the_caller_chooses_the_priority() {
        crate::priority::lower_programs();
        let own = rustix::process::getpriority_process(None).unwrap();
        let nice_at = async |priority| {
            let mut command = Command::new("sh");
            // The priority is set after the child is spawned, so make the child wait for EOF before
            // it prints its nice value.
            command.args(["-c", "read line; nice"]);
            let (input, writer) = io::pipe().unwrap();
            command.stdin(input);
            let mut running = pin!(run_at(command, priority));
            assert!(timeout(Duration::ZERO, &mut running).await.is_err());
            drop(writer);
            running.await.unwrap().stdout.trim().parse::<i32>().unwrap()
        };
        assert_eq!(nice_at(ChildPriority::Inherited).await, own);
        assert_eq!(nice_at(ChildPriority::Normal).await, (own + 10).min(19));
    }

    #[test]
    fn an_error_message_repeats_a_programs_errors_without_its_progress() {
        let output = "pg_rewind: servers diverged at WAL location 0/3000158 on timeline 1\n\
                      pg_rewind: error: could not find common ancestor of the source and target\n";
        assert!(error_lines(output).starts_with("pg_rewind: error: could not find common"));
        assert!(!classify(Diagnostic::private(error_lines(output))).is_transient());
        assert!(classify("connection refused".into()).is_transient());
        assert_eq!(error_lines("one\ntwo\n\n"), "one; two");
    }
}
