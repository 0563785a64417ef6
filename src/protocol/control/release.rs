//! Rolling updates of pg_replica itself.
//!
//! The *level* is a version number that covers all formats: messages, the Raft store, the control
//! state, and the effect of each command. A release supports every level up to its own. Members use
//! only the features that exist at the cluster's current level. Any member can therefore be rolled
//! back to the previous release until an operator raises the level with
//! `pg_replica release finalize`. `docs/internals/formats.md` explains how to change a format.

use std::borrow::Cow;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::diagnostic::Diagnostic;
use crate::ids::CommandId;
use crate::rules::Rules;

use super::command::{ClusterRequest, Command};
use super::parameters::check_parameter;
use super::refusal::{Refusal, refuse};
use super::state::{ControlState, RequestOutcome};

/// A release of pg_replica.
#[derive(Clone, Debug, PartialEq, Eq, Display, Serialize, Deserialize)]
#[display("pg_replica {version} (level {level})")]
pub struct Release {
    /// The version number, used only for display.
    pub version: Cow<'static, str>,
    /// The highest format level that the release supports.
    pub level: u32,
}

impl Release {
    /// The release of this binary.
    pub const THIS: Self = Self { version: Cow::Borrowed(env!("CARGO_PKG_VERSION")), level: 1 };

    /// Checks that this release supports the required format level.
    pub fn satisfies(&self, needs: &Self) -> Result<(), TooOld> {
        let too_old = || TooOld { runs: self.clone(), needs: needs.clone() };
        if self.level < needs.level { Err(too_old()) } else { Ok(()) }
    }
}

/// Defaults to the first release, because every binary supports its format level.
impl Default for Release {
    fn default() -> Self {
        Self { version: "0.1.0".into(), level: 1 }
    }
}

/// A binary does not support the cluster's format level.
#[derive(Debug, thiserror::Error)]
#[error("{runs} is too old for this cluster; install {needs} or a later release")]
pub struct TooOld {
    runs: Release,
    needs: Release,
}

impl Command {
    /// Returns the minimum release needed to read the Raft log after this command. Returns `None`
    /// if the command does not set the format level.
    #[must_use]
    pub fn raises_level(&self) -> Option<&Release> {
        if let Self::Bootstrap { release, .. }
        | Self::EndFinalization { release: Ok(release), .. } = self
        {
            return Some(release);
        }
        None
    }

    /// The lowest format level that supports this command.
    fn level(&self) -> u32 {
        #[cfg(feature = "sim")]
        if self.as_read_by(&Release::THIS) != *self {
            return Release::NEXT.level;
        }
        1
    }
}

impl ControlState {
    /// Runs the checks that may differ between releases. These checks cannot be part of `apply`,
    /// because members on different releases could get different results and their control states
    /// would diverge permanently.
    pub fn check_before_proposal(&self, command: &Command, rules: Rules) -> Result<(), Refusal> {
        if command.level() > self.needs.level && rules.use_level_only_after_finish() {
            return refuse(format!(
                "{} does not support this feature; update all members, then run `pg_replica \
                 release finalize`",
                self.needs
            ));
        }
        if let Command::Operate { request: ClusterRequest::Configure(change), .. } = command {
            for (name, value) in &change.parameters {
                value.iter().try_for_each(|value| check_parameter(name, value))?;
            }
        }
        Ok(())
    }

    /// The ID of the pending `release finalize` request, if any.
    #[must_use]
    pub fn pending_finalization(&self) -> Option<CommandId> {
        let mut pending = self.requests.iter().filter(|it| !it.has_ended());
        pending.find(|it| it.request == ClusterRequest::FinalizeRelease).map(|it| it.id)
    }

    pub(super) fn end_finalization(
        &mut self,
        id: CommandId,
        release: &Result<Release, Diagnostic>,
    ) -> Result<(), Refusal> {
        if self.pending_finalization() != Some(id) {
            return Err(Refusal::NotInProgress(id));
        }
        let outcome = match release {
            Ok(release) if release.level > self.needs.level => {
                self.needs = release.clone();
                RequestOutcome::Done(format!("the cluster now requires {release}"))
            }
            Ok(release) => RequestOutcome::Done(format!("all members are running {release}")),
            Err(why) => RequestOutcome::refused(why.clone()),
        };
        self.record_outcome(id, outcome);
        Ok(())
    }
}

/// A fictitious next release for the simulator. It adds one setting that the current release does
/// not recognize.
#[cfg(feature = "sim")]
mod invented {
    use super::{ClusterRequest, Command, Cow, Release};

    impl Release {
        /// The fictitious release, one level above this binary.
        pub const NEXT: Self = Self { version: Cow::Borrowed("next"), level: Self::THIS.level + 1 };
        /// The parameter that represents the new setting.
        pub const NEXT_SETTING: &str = "next.setting";
    }

    impl Command {
        /// Returns the command as `release` would deserialize it. Fields that are unknown to that
        /// release are silently dropped, as they would be by serde.
        #[must_use]
        pub fn as_read_by(&self, release: &Release) -> Self {
            let mut read = self.clone();
            if let Self::Operate { request: ClusterRequest::Configure(change), .. } = &mut read
                && release.level < Release::NEXT.level
            {
                change.parameters.remove(Release::NEXT_SETTING);
            }
            read
        }
    }
}
