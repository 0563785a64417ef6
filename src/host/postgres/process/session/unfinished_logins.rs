//! Terminates stalled logins that are occupying connection slots.
//!
//! PostgreSQL assigns a connection slot before it authenticates the client. Anyone who can reach
//! the port can therefore occupy all the walsender slots and lock out the members. The node
//! terminates pending logins when there are far too many for them all to come from members. The
//! node finds the backends by process title, because it may be unable to run a query.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::guard::children;
use crate::postgres::files::briefly_blocking;
use crate::postgres::process::postmaster::postmaster;
use crate::postgres::process::title::Title;

/// The maximum number of unfinished walsender logins to tolerate.
const WALSENDERS_MAX: usize = 10;
/// The limit on connections that have not yet sent a user name. Such connections do not occupy a
/// slot. However, the postmaster rejects all new connections once it has twice as many child
/// processes as slots.
const UNNAMED_MAX: usize = 64;
/// The node normally has two sessions on its own server, and occasionally a few more.
const OWN_SESSIONS_MAX: usize = 12;
/// The minimum interval between warnings about terminated logins.
const LOG_INTERVAL: Duration = Duration::from_mins(10);

/// The result of the previous scan, and the time of the last warning.
#[derive(Default)]
pub(super) struct UnfinishedLogins(Mutex<(Search, Option<Instant>)>);

/// Process IDs of the postmaster's children.
#[derive(Default)]
struct Search {
    /// The unfinished logins that may be terminated because a limit has been exceeded.
    excess: BTreeSet<i32>,
    /// Processes known not to be walsenders. There may be thousands, so their titles are read only
    /// once.
    others: BTreeSet<i32>,
    /// The number of this node's sessions, excluding those waiting for a lock.
    own_sessions: usize,
}

impl UnfinishedLogins {
    /// If there are too many unfinished logins, terminates any that have been pending since the
    /// previous call.
    pub(super) async fn end_slow_ones(&self, data: &Path) {
        let (last, logged_at) = &mut *self.0.lock().await;
        let found = search(data, std::mem::take(&mut last.others)).await;
        let ended = found.excess.intersection(&last.excess).map(end).count();
        if ended > 0 && logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!(
                "terminated {ended} stalled PostgreSQL logins that could have locked out the \
                 members; see the PostgreSQL log for details, and restrict the port to trusted \
                 hosts"
            );
        }
        *last = found;
    }
}

/// If there are too many unfinished logins, terminates them immediately. Returns whether any were
/// terminated.
pub(crate) async fn make_room(data: &Path) -> bool {
    search(data, BTreeSet::new()).await.excess.iter().map(end).count() > 0
}

/// Whether the node may open another session on its own server. A backend that is blocked on disk
/// I/O cannot be terminated. Without a limit, each new session would tie up another slot until the
/// disk recovers.
pub(super) async fn has_room_for_node(data: &Path) -> bool {
    search(data, BTreeSet::new()).await.own_sessions < OWN_SESSIONS_MAX
}

fn end(process: &i32) {
    if let Some(process) = Pid::from_raw(*process) {
        // An error means that the process has already exited.
        let _ = kill_process(process, Signal::TERM);
    }
}

async fn search(data: &Path, known_others: BTreeSet<i32>) -> Search {
    let data = data.to_owned();
    let search = move || {
        let Some(server) = postmaster(&data) else { return Ok(Search::default()) };
        let mut unknown = children(server.pid)?;
        let known = unknown.extract_if(.., |child| known_others.contains(&child.as_raw_pid()));
        let mut found =
            Search { others: known.map(Pid::as_raw_pid).collect(), ..Search::default() };
        // There are too few processes to exceed any of the limits.
        if unknown.len() <= WALSENDERS_MAX {
            return Ok(found);
        }
        let of_postmaster = Title::of(server.pid);
        let mut walsenders = Vec::new();
        let mut unnamed = Vec::new();
        for child in unknown {
            let number = child.as_raw_nonzero().get();
            let title = Title::of(child);
            found.own_sessions += usize::from(title.is_of_node());
            // A child keeps the postmaster's command line until its client sends a user name.
            if title == of_postmaster {
                unnamed.push(number);
            } else if !title.is_walsender() {
                found.others.insert(number);
            } else if title.is_logging_in() {
                walsenders.push(number);
            }
        }
        for (logins, max) in [(walsenders, WALSENDERS_MAX), (unnamed, UNNAMED_MAX)] {
            if logins.len() > max {
                found.excess.extend(logins);
            }
        }
        Ok(found)
    };
    briefly_blocking(search).await.unwrap_or_default()
}
