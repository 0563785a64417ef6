//! Runs the [steps](UnloggedStep) that keep the unlogged tables of an adopted database.

use pg_replica_protocol::postgres::{PostgresError, StartMode};

use super::OsPostgres;
use crate::postgres::data_directory::adopted_unlogged::{UnloggedStep, is_pending};
use crate::postgres::files::{briefly_blocking, transient};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;

impl OsPostgres {
    pub(super) async fn prepare_unlogged_for_start(
        &self,
        mode: &StartMode,
    ) -> Result<(), PostgresError> {
        let epochs = TimelineEpochs::read(&self.instance().data).map_err(transient)?;
        let is_detached = matches!(mode, StartMode::Standby { upstream: None });
        let step = if epochs.is_adopted && !epochs.has_any() && is_detached {
            UnloggedStep::Save(ControlFile::read(self.instance()).await?)
        } else {
            UnloggedStep::Finish
        };
        self.run_unlogged_step(step).await
    }

    pub(super) async fn run_unlogged_step(&self, step: UnloggedStep) -> Result<(), PostgresError> {
        let data = self.instance().data.clone();
        if !matches!(step, UnloggedStep::Save(_)) && !is_pending(&data) {
            return Ok(());
        }
        briefly_blocking(move || step.run(&data)).await.map_err(transient)
    }
}
