//! Why a command or a request is refused.

use derive_more::{Display, From};
use serde::{Deserialize, Serialize};

use crate::diagnostic::{Audience, Diagnostic};
use crate::ids::{CommandId, NodeId};

use super::{InsufficientRole, InvalidSettings, InvalidZone, MemberNameError, ParameterError};

/// The reason for a refusal. A reason gets its own variant only if code needs to match on it or
/// several commands share it.
#[derive(Clone, Debug, PartialEq, Eq, Display, From, Serialize, Deserialize)]
pub enum Refusal {
    /// The request refers to an unknown member ID.
    #[display("{_0} is not a member")]
    NotAMember(NodeId),
    /// The request would remove the primary or take away its vote.
    #[display("{_0} is the primary; switch over to another member first")]
    IsPrimary(NodeId),
    /// There would be no standby left to confirm commits in `quorum-sync` mode.
    #[display("quorum-sync needs two members that have the data and are eligible for promotion")]
    TooFewForQuorumSync,
    /// The request would leave no member that can become primary.
    #[display("no remaining member would be able to become primary")]
    NoCandidateLeft,
    /// There is no switchover to cancel.
    #[display("no switchover is scheduled")]
    NoSwitchoverScheduled,
    /// The command refers to a request that has already finished.
    #[display("request {} is not in progress", _0.0)]
    NotInProgress(CommandId),
    /// The command was proposed for an earlier version of the synchronous standby configuration.
    #[display("the synchronous standbys have changed in the meantime")]
    SyncHasChanged,
    /// Any other reason. The text is intended only for display. HTTP clients receive every reason
    /// in this form.
    #[from]
    Other(Diagnostic),
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self::Other(Diagnostic::public(message))
    }
}

impl From<&str> for Refusal {
    fn from(message: &str) -> Self {
        Self::Other(Diagnostic::public(message))
    }
}

/// Refusals are stored in the control state. Validation errors are converted to text first, so that
/// a new release can change the error types without changing the stored format.
macro_rules! refusal_from {
    ($($error:ty),*) => {$(
        impl From<$error> for Refusal {
            fn from(error: $error) -> Self {
                Self::Other(Diagnostic::public(error))
            }
        }
    )*};
}

refusal_from!(InsufficientRole, InvalidSettings, InvalidZone, MemberNameError, ParameterError);

impl Refusal {
    /// The reason, redacted for `audience`.
    #[must_use]
    pub fn text(&self, audience: Audience) -> String {
        if let Self::Other(why) = self { why.text(audience).to_owned() } else { self.to_string() }
    }
}

/// Shorthand for returning a refusal with a message.
pub(crate) fn refuse<T>(why: impl Into<Refusal>) -> Result<T, Refusal> {
    Err(why.into())
}
