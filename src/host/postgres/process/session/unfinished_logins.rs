//! Logins that keep a slot and do not finish.
//!
//! PostgreSQL gives a connection its slot before it asks for a password. So anybody who reaches the
//! port can take all slots of walsenders, which the node and the other members need. If far more
//! logins are in progress than members make, the node ends them. It knows them by the titles of
//! their processes, because it may have no session to ask.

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

/// So many logins of walsenders are left alone.
const WALSENDERS_MAX: usize = 10;
/// So many connections that have not named a role yet are left alone. They have no slot, but the
/// postmaster refuses everybody if it has twice as many processes as slots.
const UNNAMED_MAX: usize = 64;
/// The node usually has two sessions with its own server, and a few more for a moment.
const OWN_SESSIONS_MAX: usize = 12;
/// The log names ended logins no more often, however long they keep coming.
const LOG_INTERVAL: Duration = Duration::from_mins(10);

/// What one search remembers for the next.
#[derive(Default)]
pub(super) struct UnfinishedLogins(Mutex<(Search, Option<Instant>)>);

/// Process IDs of the postmaster's children.
#[derive(Default)]
struct Search {
    /// Logins of a kind of which there are too many.
    excess: BTreeSet<i32>,
    /// Processes that cannot have the slot of a walsender. There may be thousands, so their titles
    /// are read only once.
    others: BTreeSet<i32>,
    /// How many sessions of this node there are, without those that wait for a lock.
    own_sessions: usize,
}

impl UnfinishedLogins {
    /// If there are too many unfinished logins, ends those that the last call has seen already.
    pub(super) async fn end_slow_ones(&self, data: &Path) {
        let (last, logged_at) = &mut *self.0.lock().await;
        let found = search(data, std::mem::take(&mut last.others)).await;
        let ended = found.excess.intersection(&last.excess).map(end).count();
        if ended > 0 && logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!(
                "ended {ended} logins to PostgreSQL that did not finish, because they could keep \
                 the members out; the server log shows them. Let only trusted hosts reach the port"
            );
        }
        *last = found;
    }
}

/// If there are too many unfinished logins, ends them at once. Returns whether it did.
pub(crate) async fn make_room(data: &Path) -> bool {
    search(data, BTreeSet::new()).await.excess.iter().map(end).count() > 0
}

/// Whether the node may open another session with its own server. A process that waits for a disk
/// cannot be ended, so each further attempt would take another slot for as long as the disk hangs.
pub(super) async fn has_room_for_node(data: &Path) -> bool {
    search(data, BTreeSet::new()).await.own_sessions < OWN_SESSIONS_MAX
}

fn end(process: &i32) {
    if let Some(process) = Pid::from_raw(*process) {
        // An error means that the process has ended already.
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
        // So few processes cannot exceed any of the limits.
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
            // A process has the command line of the postmaster until its client names a role.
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
