//! Updates of pg_replica itself, one member at a time.
//!
//! The *level* numbers the formats: messages, the Raft store, the control state, and what each
//! command does to it. A release reads the levels from 1 to its own. A member sends, stores and
//! applies only what the cluster's level has, so any member can go back to the previous release.
//! That ends when an operator finishes the update, which raises the level.
//! `docs/internals/formats.md` says how to change a format.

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
    /// Its version, for people.
    pub version: Cow<'static, str>,
    /// The highest level that it reads.
    pub level: u32,
}

impl Release {
    /// This program.
    pub const THIS: Self = Self { version: Cow::Borrowed(env!("CARGO_PKG_VERSION")), level: 1 };

    /// Whether this release can be a member of a cluster that `needs` another one.
    pub fn satisfies(&self, needs: &Self) -> Result<(), TooOld> {
        let too_old = || TooOld { runs: self.clone(), needs: needs.clone() };
        if self.level < needs.level { Err(too_old()) } else { Ok(()) }
    }
}

/// The first release. Every program reads its level.
impl Default for Release {
    fn default() -> Self {
        Self { version: "0.1.0".into(), level: 1 }
    }
}

/// A program does not read the cluster's level.
#[derive(Debug, thiserror::Error)]
#[error("{runs} is too old for this cluster; install {needs} or a later release")]
pub struct TooOld {
    runs: Release,
    needs: Release,
}

impl Command {
    /// The release that a member needs for the Raft log from here on, if this command changes that.
    #[must_use]
    pub fn raises_level(&self) -> Option<&Release> {
        if let Self::Bootstrap { release, .. }
        | Self::EndFinalization { release: Ok(release), .. } = self
        {
            return Some(release);
        }
        None
    }

    /// The lowest level that has everything in this command.
    fn level(&self) -> u32 {
        #[cfg(feature = "sim")]
        if self.as_read_by(&Release::THIS) != *self {
            return Release::NEXT.level;
        }
        1
    }
}

impl ControlState {
    /// The checks that may differ between releases. They must not be part of `apply`, because
    /// members would then disagree about the control state for good.
    pub fn check_before_proposal(&self, command: &Command, rules: Rules) -> Result<(), Refusal> {
        if command.level() > self.needs.level && rules.use_level_only_after_finish() {
            return refuse(format!(
                "{} lacks this feature; update all members, and run `pg_replica release finalize`",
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

    /// The request to finish an update that waits for the Raft leader.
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
                RequestOutcome::Done(format!("the cluster needs {release} from now on"))
            }
            Ok(release) => RequestOutcome::Done(format!("all members run {release}")),
            Err(why) => RequestOutcome::refused(why.clone()),
        };
        self.record_outcome(id, outcome);
        Ok(())
    }
}

/// The simulator's next release. It has one more setting, which the present one does not read.
#[cfg(feature = "sim")]
mod invented {
    use super::{ClusterRequest, Command, Cow, Release};

    impl Release {
        /// The invented release.
        pub const NEXT: Self = Self { version: Cow::Borrowed("next"), level: Self::THIS.level + 1 };
        /// The parameter that stands for its new setting.
        pub const NEXT_SETTING: &str = "next.setting";
    }

    impl Command {
        /// What this release makes of the command: serde drops an unknown field silently.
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
