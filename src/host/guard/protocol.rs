//! The protocol between a node and its guard: one line of text per request or reply.
//!
//! A guard can outlive the node that started it, so after a package update a new node may talk to
//! an old guard. Existing keywords must therefore keep their meaning, and extra words at the end of
//! a line are ignored.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::{Epoch, Moment};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuardRequest {
    /// Kill PostgreSQL at this deadline.
    Arm(GuardDeadline),
    /// Cancel the deadline for this epoch.
    Disarm(Epoch),
    /// Return the current deadline.
    Query,
    /// Kill PostgreSQL if it is still running, then exit.
    Shutdown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GuardReply {
    /// The request was carried out.
    Done,
    /// The current deadline.
    Deadline(GuardDeadline),
    /// The guard has no deadline.
    NoDeadline,
}

/// A line that is not part of the protocol.
#[derive(Debug, thiserror::Error)]
#[error("invalid guard protocol message: `{0}`")]
pub(super) struct ProtocolError(String);

impl fmt::Display for GuardRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arm(armed) => write!(f, "arm {}", DeadlineText(armed)),
            Self::Disarm(epoch) => write!(f, "disarm {}", epoch.0),
            Self::Query => f.write_str("ask"),
            Self::Shutdown => f.write_str("retire"),
        }
    }
}

impl FromStr for GuardRequest {
    type Err = ProtocolError;

    fn from_str(line: &str) -> Result<Self, ProtocolError> {
        let words: Vec<&str> = line.split(' ').collect();
        let request = match words[..] {
            ["arm", epoch, deadline, until, ..] => {
                parse_deadline(epoch, deadline, until).map(Self::Arm)
            }
            ["disarm", epoch, ..] => epoch.parse().ok().map(|epoch| Self::Disarm(Epoch(epoch))),
            ["ask", ..] => Some(Self::Query),
            ["retire", ..] => Some(Self::Shutdown),
            _ => None,
        };
        request.ok_or_else(|| ProtocolError(line.to_owned()))
    }
}

impl fmt::Display for GuardReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done => f.write_str("heard"),
            Self::Deadline(armed) => write!(f, "armed {}", DeadlineText(armed)),
            Self::NoDeadline => f.write_str("idle"),
        }
    }
}

impl FromStr for GuardReply {
    type Err = ProtocolError;

    fn from_str(line: &str) -> Result<Self, ProtocolError> {
        let words: Vec<&str> = line.split(' ').collect();
        let reply = match words[..] {
            ["heard", ..] => Some(Self::Done),
            ["armed", epoch, deadline, until, ..] => {
                parse_deadline(epoch, deadline, until).map(Self::Deadline)
            }
            ["idle", ..] => Some(Self::NoDeadline),
            _ => None,
        };
        reply.ok_or_else(|| ProtocolError(line.to_owned()))
    }
}

/// Formats a deadline as `EPOCH DEADLINE LEASE_END`. The last two fields are in seconds since boot.
struct DeadlineText<'a>(&'a GuardDeadline);

impl fmt::Display for DeadlineText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since_boot = |moment: Moment| {
            let span = moment.since_origin();
            format!("{}.{:09}", span.as_secs(), span.subsec_nanos())
        };
        let GuardDeadline { epoch, deadline, until } = *self.0;
        write!(f, "{} {} {}", epoch.0, since_boot(deadline), since_boot(until))
    }
}

fn parse_deadline(epoch: &str, deadline: &str, until: &str) -> Option<GuardDeadline> {
    let epoch = Epoch(epoch.parse().ok()?);
    Some(GuardDeadline { epoch, deadline: parse_moment(deadline)?, until: parse_moment(until)? })
}

fn parse_moment(text: &str) -> Option<Moment> {
    let (seconds, nanos) = text.split_once('.')?;
    let nanos: u32 = nanos.parse().ok().filter(|nanos| *nanos < 1_000_000_000)?;
    Some(Moment::from_origin(Duration::new(seconds.parse().ok()?, nanos)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_request_and_reply_is_written_as_frozen_and_read_with_further_words() {
        let deadline = Moment::from_origin(Duration::new(12, 34));
        let until = deadline + Duration::from_millis(50);
        let armed = GuardDeadline { epoch: Epoch(5), deadline, until };
        let requests = [
            GuardRequest::Arm(armed),
            GuardRequest::Disarm(Epoch(7)),
            GuardRequest::Query,
            GuardRequest::Shutdown,
        ];
        let mut frozen = include_str!("../../../tests/formats/0.1.0/guard.txt").lines();
        let mut lines = |written: String| {
            assert_eq!(frozen.next(), Some(written.as_str()));
            [format!("{written} later"), written]
        };
        for request in requests {
            for line in lines(request.to_string()) {
                assert_eq!(line.parse::<GuardRequest>().unwrap(), request);
            }
        }
        for reply in [GuardReply::Done, GuardReply::Deadline(armed), GuardReply::NoDeadline] {
            for line in lines(reply.to_string()) {
                assert_eq!(line.parse::<GuardReply>().unwrap(), reply);
            }
        }
    }

    #[test]
    fn invalid_requests_are_refused() {
        for line in ["", "arm", "arm 1", "arm 1 2", "arm 1 2.9999999999", "arm x 1.0", "disarm -1"]
        {
            assert!(line.parse::<GuardRequest>().is_err(), "{line}");
        }
    }
}
