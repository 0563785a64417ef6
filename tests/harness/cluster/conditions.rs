//! Queries the members' status, and defines the conditions that a test can wait for.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use itertools::Itertools;
use pg_replica_node::api::{MemberStatus, PostgresState, Status};
use pg_replica_protocol::health::{HealthCode, Verdict};

use super::Cluster;
use crate::{LIMIT, eventually, within};

/// How long to wait for a member's status. A frozen or disconnected host costs this much.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A state of the cluster.
#[derive(Clone, Copy, Debug)]
pub enum Condition {
    /// The primary accepts clients, all other members with data are streaming, and every member's
    /// current address is on record.
    Streaming,
    /// The same, and writes would continue if the primary failed now.
    Healthy,
    /// `status` shows this verdict.
    Verdict(Verdict),
    Failing(HealthCode),
    /// A member other than this one is the primary, and accepts clients.
    PrimaryOtherThan(usize),
    /// A switchover or a major upgrade is in progress.
    Switching,
    /// Neither is in progress.
    NotSwitching,
    /// At least one backup is complete, and none is being made or verified.
    BackedUp,
}

impl Cluster {
    /// Waits for a condition, and returns the status that satisfied it. If the condition is not
    /// met within [`LIMIT`], the test fails and says what was missing.
    #[track_caller]
    pub fn wait_for(&self, condition: Condition) -> Status {
        eventually(LIMIT, &format!("{condition:?}"), || {
            let status = self.current_status().ok_or("no member is reporting a status")?;
            self.check(condition, &status).map(|()| status)
        })
    }

    fn check(&self, condition: Condition, status: &Status) -> Result<(), String> {
        let require = |holds, otherwise: &str| if holds { Ok(()) } else { Err(otherwise.into()) };
        let checks = status.health.checks.iter().join("; ");
        match condition {
            Condition::Verdict(verdict) => require(status.health.verdict == verdict, &checks),
            Condition::Failing(code) => require(status.health.failing(code).is_some(), &checks),
            Condition::Streaming => self.check_streaming(status),
            Condition::Healthy => {
                self.check_streaming(status)?;
                let forecast = status.failover.as_ref().ok_or("there is no failover forecast")?;
                require(forecast.writes_continue, &checks)
            }
            Condition::PrimaryOtherThan(former) => {
                require(serving_primary(status)? != former, "it is still the primary")
            }
            Condition::Switching => require(status.switchover.is_some(), "nothing is in progress"),
            Condition::NotSwitching => status.switchover.clone().map_or(Ok(()), Err),
            Condition::BackedUp => {
                require(status.backup_age_ms.is_some(), "there is no backup")?;
                let mut backups = status.members.iter().filter_map(|it| it.details.backup.as_ref());
                require(backups.all(|it| !it.is_running), "a backup is running")
            }
        }
    }

    fn check_streaming(&self, status: &Status) -> Result<(), String> {
        serving_primary(status)?;
        for member in &status.members {
            let host = self.hosts[number_of(member)];
            let has_data = !member.postgres.is_empty();
            let has_moved = member.address != host.peers.to_string()
                || (has_data && member.postgres != host.postgres.to_string());
            if has_moved {
                return Err(format!("the new address of {} is not on record", member.member));
            }
            if has_data && !member.is_primary && member.state != PostgresState::Streaming {
                return Err(format!("{} is {:?}, not streaming", member.member, member.state));
            }
        }
        Ok(())
    }

    /// Waits until a primary accepts clients, and returns its number.
    #[must_use]
    #[track_caller]
    pub fn primary(&self) -> usize {
        eventually(LIMIT, "there is a primary", || {
            serving_primary(&self.current_status().ok_or("no member is reporting a status")?)
        })
    }

    /// The running members other than the primary.
    #[must_use]
    #[track_caller]
    pub fn standbys(&self) -> Vec<usize> {
        let primary = self.primary();
        self.running_members().into_iter().filter(|member| *member != primary).collect()
    }

    /// Waits until there is a Raft leader, and returns its number.
    #[must_use]
    #[track_caller]
    pub fn raft_leader(&self) -> usize {
        eventually(LIMIT, "there is a Raft leader", || {
            let status = self.current_status().ok_or("no member is reporting a status")?;
            let leader = status.raft_leader.as_ref().and_then(|name| status.member(name));
            leader.map(number_of).ok_or("none is elected")
        })
    }

    /// The newest status among those of the running members that reach the Raft leader. Just
    /// after a failover, some members still report the previous epoch.
    #[must_use]
    pub fn current_status(&self) -> Option<Status> {
        let all = self.running_members().into_iter().filter_map(|member| self.status(member));
        all.filter(|it| it.raft_leader_unreachable.is_none()).max_by_key(|it| it.epoch)
    }

    /// The status according to one member, or `None` if it does not respond.
    #[must_use]
    pub fn status(&self, host: usize) -> Option<Status> {
        serde_json::from_str(&self.page(host, "/status")?).ok()
    }

    /// The sum of all series of a metric on one member.
    #[must_use]
    #[track_caller]
    pub fn metric(&self, host: usize, name: &str) -> f64 {
        let page = eventually(LIMIT, "the metrics", || self.page(host, "/metrics").ok_or("none"));
        let series = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("no {name} in: {page}"))
    }

    /// The body of a page of a member's HTTP interface, as an administrator sees it.
    #[must_use]
    pub fn page(&self, host: usize, path: &str) -> Option<String> {
        let token = fs::read_to_string(&self.secret).ok()?;
        self.page_with_headers(host, path, &format!("Authorization: Bearer {}\r\n", token.trim()))
    }

    /// The same for any caller. Each header must end with CRLF.
    #[must_use]
    pub fn page_with_headers(&self, host: usize, path: &str, headers: &str) -> Option<String> {
        let response = self.response(host, path, headers)?;
        Some(response.split_once("\r\n\r\n")?.1.to_owned())
    }

    /// The status code of a page, as a load balancer sees it.
    #[must_use]
    pub fn http_status(&self, host: usize, path: &str) -> Option<u16> {
        self.response(host, path, "")?.split(' ').nth(1)?.parse().ok()
    }

    fn response(&self, host: usize, path: &str, headers: &str) -> Option<String> {
        let request = format!("GET {path} HTTP/1.0\r\n{headers}\r\n");
        let mut stream = TcpStream::connect_timeout(&self.hosts[host].api, STATUS_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(STATUS_TIMEOUT)).ok()?;
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response)
    }

    /// Waits until the service of a host logs this text.
    #[track_caller]
    pub fn await_log(&self, host: usize, text: &str) {
        within(LIMIT, &format!("host {host} logs `{text}`"), || self.log(host).contains(text));
    }
}

fn number_of(member: &MemberStatus) -> usize {
    usize::try_from(member.number.0).expect("members have small numbers")
}

fn serving_primary(status: &Status) -> Result<usize, String> {
    let primary = status.members.iter().find(|it| it.is_primary).ok_or("there is no primary")?;
    if !primary.accepts_clients {
        return Err(format!("{} is not accepting clients", primary.member));
    }
    Ok(number_of(primary))
}
