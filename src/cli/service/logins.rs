//! Background tasks that keep authentication up to date: the certificates, the `hba` setting, and
//! the list of members allowed to connect to PostgreSQL.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_host::OsClock;
use pg_replica_host::postgres::OsPostgres;
use pg_replica_node::api::StatusBoard;
use pg_replica_node::env::Clock;
use pg_replica_protocol::ids::{NodeId, UnixTime};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::config::{Config, Credentials};

/// How often to check for membership changes. The interval is short because a new member cannot
/// take a base backup until the upstream server accepts its login.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(200);
/// How often the certificate files are reread.
const FILES_INTERVAL: Duration = Duration::from_secs(2);
/// `status` starts warning this many days before a certificate expires.
const WARNING_DAYS: u64 = 30;
const DAY_MS: u64 = 86_400_000;

/// Updates PostgreSQL's copy of the member list and certificates. This happens whenever the
/// membership changes, and at least every [`FILES_INTERVAL`]. The periodic update also restores
/// deleted files.
pub(super) async fn update_postgres(board: Arc<StatusBoard>, postgres: OsPostgres) {
    let mut written = BTreeSet::new();
    let mut written_at = Instant::now();
    let mut has_failed = false;
    loop {
        let members: BTreeSet<NodeId> = board.snapshot().control.data_members().collect();
        // The member list is empty just after startup, so leave the previous list in place.
        if !members.is_empty() && (members != written || written_at.elapsed() >= FILES_INTERVAL) {
            written.clone_from(&members);
            written_at = Instant::now();
            let postgres = postgres.clone();
            let Ok(result) =
                spawn_blocking(move || postgres.access().update_logins(&members)).await
            else {
                return;
            };
            let had_failed = std::mem::replace(&mut has_failed, result.is_err());
            if let Err(why) = result
                && !had_failed
            {
                tracing::warn!(
                    "could not update PostgreSQL's authentication files: {why}; retrying"
                );
            }
        }
        OsClock.tick(MEMBERS_INTERVAL).await;
    }
}

/// Applies the cluster's `hba` setting as soon as it changes, and periodically reverts manual edits
/// to the generated file.
pub(super) async fn update_hba(board: Arc<StatusBoard>, postgres: OsPostgres) {
    // Always apply the rules at startup, because the previous process may have saved new rules and
    // then crashed before PostgreSQL loaded them.
    let mut is_due = true;
    let mut compared = None;
    let mut compared_at = Instant::now();
    loop {
        OsClock.tick(MEMBERS_INTERVAL).await;
        let control = board.snapshot().control.clone();
        let rules = &control.settings.hba;
        let is_known = compared.as_ref() == Some(rules) && compared_at.elapsed() < FILES_INTERVAL;
        if control.cluster.is_empty() || (is_known && !is_due) {
            continue;
        }
        compared = Some(rules.clone());
        compared_at = Instant::now();
        if is_due || postgres.access().hba_differs(rules).await {
            is_due = !postgres.access().use_hba(rules).await.unwrap_or_default();
        }
    }
}

/// Reloads the certificates when their files change. If the files are invalid, the current
/// certificates stay in use, because an operator may be partway through copying new ones.
pub(super) async fn renew_certificates(
    config: Config,
    mut in_use: Credentials,
    board: Arc<StatusBoard>,
) {
    let config = Arc::new(config);
    let mut last_problem = None;
    loop {
        let config = config.clone();
        let before = in_use.clone();
        let Ok(read) = spawn_blocking(move || Credentials::read(&config, Some(&before))).await
        else {
            return;
        };
        let problem = read.as_ref().err().map(|bad| bad.what.clone());
        if read.is_ok_and(|new| in_use.replace(new)) {
            tracing::info!("the certificates have changed and will be used for new connections");
        }
        if let Some(why) = &problem
            && problem != last_problem
        {
            tracing::warn!("could not reload the certificates: {why}; keeping the current ones");
        }
        let expiry =
            [&in_use.tls.member, &in_use.tls.server].into_iter().flat_map(|it| it.expiry());
        let expiry = expiry.min();
        let unusable = "the certificate files are unusable, so pg_replica would fail to restart; \
                        see the member's log for details";
        let unusable = (problem.is_some() && last_problem.is_some()).then(|| unusable.to_owned());
        board.note(|host| {
            host.certificate_expiry = expiry;
            host.certificate_expiring = expiry.and_then(|at| expiry_notice(at, OsClock.wall_ms()));
            host.certificate_invalid = unusable;
        });
        last_problem = problem;
        OsClock.tick(FILES_INTERVAL).await;
    }
}

fn expiry_notice(expiry: UnixTime, now_ms: u64) -> Option<String> {
    let when = match expiry.0.checked_sub(now_ms).map(|ms| ms / DAY_MS) {
        None => "has expired, so new connections between members fail".to_owned(),
        Some(WARNING_DAYS..) => return None,
        Some(days) => format!("expires in {days} days, at {expiry}"),
    };
    Some(format!("the member or CA certificate {when}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_starts_30_days_before_expiry() {
        let notice = |now_days: u64| expiry_notice(UnixTime(100 * DAY_MS), now_days * DAY_MS + 1);
        assert_eq!(notice(69), None);
        assert!(notice(70).unwrap().contains("expires in 29 days, at 1970-04-11"));
        assert!(notice(100).unwrap().contains("has expired"));
    }
}
