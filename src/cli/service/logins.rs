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
use tokio::time::sleep;

use crate::config::{Config, Credentials};

/// A new member cannot copy the database until the others have noticed it.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(250);
/// How often the files of the certificates are read.
const FILES_INTERVAL: Duration = Duration::from_secs(2);
/// From so many days before a certificate expires, `status` says so.
const WARNING_DAYS: u64 = 30;
const DAY_MS: u64 = 86_400_000;

/// Tells PostgreSQL about every change of the members.
pub(super) async fn follow_members(board: Arc<StatusBoard>, postgres: OsPostgres) {
    // A node that has just started knows no members, and its server keeps the last ones.
    let (mut told, mut has_failed) = (BTreeSet::new(), false);
    loop {
        let members: BTreeSet<NodeId> = board.snapshot().control.data_members().collect();
        if members != told {
            let (postgres, new) = (postgres.clone(), members.clone());
            let Ok(result) = spawn_blocking(move || postgres.set_members(&new)).await else {
                return;
            };
            let had_failed = std::mem::replace(&mut has_failed, result.is_err());
            match result {
                Ok(()) => told = members,
                Err(_) if had_failed => {}
                Err(why) => tracing::warn!("cannot tell PostgreSQL the members: {why}; retrying"),
            }
        }
        sleep(MEMBERS_INTERVAL).await;
    }
}

/// Puts new certificates into use. Files that cannot be used change nothing: somebody may be
/// copying them just now.
pub(super) async fn renew_certificates(
    config: Config,
    mut in_use: Credentials,
    board: Arc<StatusBoard>,
    postgres: Option<OsPostgres>,
) {
    let (config, mut last_problem, mut is_untold) = (Arc::new(config), None, false);
    loop {
        let (config, before) = (config.clone(), in_use.clone());
        let Ok(read) = spawn_blocking(move || Credentials::read(&config, Some(&before))).await
        else {
            return;
        };
        let mut problem = read.as_ref().err().map(|bad| bad.what.clone());
        if read.is_ok_and(|new| in_use.replace(new)) {
            tracing::info!("the certificates have changed; new connections use the new ones");
            is_untold = true;
        }
        if let Some(postgres) = postgres.clone().filter(|_| is_untold) {
            let Ok(told) = spawn_blocking(move || postgres.write_logins_again()).await else {
                return;
            };
            is_untold = told.is_err();
            problem = problem.or(told.err().map(|why| why.to_string()));
        }
        if let Some(why) = problem.as_ref().filter(|_| problem != last_problem) {
            tracing::warn!("keeping the certificates that are in use: {why}");
        }
        let expiry = [&in_use.tls.member, &in_use.tls.server].into_iter().flat_map(|it| it.expiry());
        let expiry = expiry.min();
        let unusable = "the files of its certificates cannot be used, so its node would not start \
                        again; its log says why";
        let unusable = (problem.is_some() && last_problem.is_some()).then(|| unusable.to_owned());
        let notice = expiry.and_then(|at| expiry_notice(at, OsClock.wall_ms())).or(unusable);
        board.set_certificate(expiry, notice);
        last_problem = problem;
        sleep(FILES_INTERVAL).await;
    }
}

fn expiry_notice(expiry: UnixTime, now_ms: u64) -> Option<String> {
    let when = match expiry.0.checked_sub(now_ms).map(|ms| ms / DAY_MS) {
        None => "has expired, so new connections between members fail".to_owned(),
        Some(WARNING_DAYS..) => return None,
        Some(days) => format!("expires in {days} days, at {expiry}"),
    };
    Some(format!("its certificate or CA {when}; replace the files, which needs no restart"))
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
