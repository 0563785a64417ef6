//! Resumes walsenders that have been suspended, for example with SIGSTOP.
//!
//! PostgreSQL never replaces such a process. It keeps its standby's replication slot, so the
//! standby cannot even reconnect, and commits may be waiting for that standby.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::OsClock;
use crate::postgres::configuration::names::parse_application_name;
use crate::postgres::process::progress::is_suspended;

use super::ManagedServer;

/// A walsender is resumed if it is suspended at two consecutive looks. A tool that stops a process
/// for a moment is therefore left alone.
const INTERVAL: Duration = Duration::from_millis(1_500);

/// Runs until the node exits.
pub(super) async fn watch_walsenders(server: Arc<ManagedServer>) {
    let mut suspended = BTreeSet::new();
    loop {
        OsClock.tick(INTERVAL).await;
        let before = std::mem::take(&mut suspended);
        let Ok(state) = server.observer().state().await else { continue };
        for walsender in state.walsenders {
            let Some((standby, _)) = parse_application_name(&walsender.name) else { continue };
            let Some(process) = Pid::from_raw(walsender.pid) else { continue };
            if !is_suspended(process) {
                continue;
            }
            suspended.insert(walsender.pid);
            if before.contains(&walsender.pid) && kill_process(process, Signal::CONT).is_ok() {
                tracing::warn!("resumed the walsender for {standby}, which had been suspended");
            }
        }
    }
}
