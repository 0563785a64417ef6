//! Keeps up to date who can log in, while the node runs: the certificates, and the members that
//! PostgreSQL accepts.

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

/// A new member cannot copy the database until the others have noticed it.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(200);
/// How often the files of the certificates are read.
const FILES_INTERVAL: Duration = Duration::from_secs(2);
/// From so many days before a certificate expires, `status` says so.
const WARNING_DAYS: u64 = 30;
const DAY_MS: u64 = 86_400_000;

/// Gives PostgreSQL the members and the certificates: at once if the members change, and otherwise
/// as often as the certificates are read. That also restores files that somebody has deleted.
pub(super) async fn update_postgres(board: Arc<StatusBoard>, postgres: OsPostgres) {
    let mut written = BTreeSet::new();
    let mut written_at = Instant::now();
    let mut has_failed = false;
    loop {
        let members: BTreeSet<NodeId> = board.snapshot().control.data_members().collect();
        // A node that has just started knows no members, and its server keeps the last ones.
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
                tracing::warn!("cannot tell PostgreSQL who may log in: {why}; retrying");
            }
        }
        OsClock.tick(MEMBERS_INTERVAL).await;
    }
}

/// Gives PostgreSQL the cluster's setting `hba`: at once if it changes, and a little later if
/// somebody has changed the file with it.
pub(super) async fn update_hba(board: Arc<StatusBoard>, postgres: OsPostgres) {
    // Due at first: the last node may have kept new rules, and died before PostgreSQL had them.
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

/// Puts new certificates into use. Files that cannot be used change nothing: somebody may be
/// copying them just now.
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
            tracing::info!("the certificates have changed; new connections use the new ones");
        }
        if let Some(why) = &problem
            && problem != last_problem
        {
            tracing::warn!("keeping the certificates that are in use: {why}");
        }
        let expiry =
            [&in_use.tls.member, &in_use.tls.server].into_iter().flat_map(|it| it.expiry());
        let expiry = expiry.min();
        let unusable = "the files of its certificates cannot be used, so its node would not start \
                        again; its log says why";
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
    Some(format!("its certificate or CA {when}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_days_are_shown_from_30_days_before_the_expiry() {
        let notice = |now_days: u64| expiry_notice(UnixTime(100 * DAY_MS), now_days * DAY_MS + 1);
        assert_eq!(notice(69), None);
        assert!(notice(70).unwrap().contains("expires in 29 days, at 1970-04-11"));
        assert!(notice(100).unwrap().contains("has expired"));
    }
}
