//! Runs the [steps](UnloggedStep) that preserve the unlogged tables of an adopted database.

use pg_replica_protocol::postgres::{PostgresError, StartMode};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::data_directory::adopted_unlogged::{UnloggedStep, is_pending};
use crate::postgres::files::{briefly_blocking, transient};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;

pub(super) async fn prepare_unlogged_for_start(
    instance: &PostgresInstance,
    mode: &StartMode,
) -> Result<(), PostgresError> {
    let epochs = TimelineEpochs::read(&instance.data).map_err(transient)?;
    let is_detached = matches!(mode, StartMode::Standby { upstream: None });
    let step = if epochs.is_adopted && !epochs.has_any() && is_detached {
        UnloggedStep::Save(ControlFile::read(instance).await?)
    } else {
        UnloggedStep::Finish
    };
    run_unlogged_step(instance, step).await
}

pub(super) async fn run_unlogged_step(
    instance: &PostgresInstance,
    step: UnloggedStep,
) -> Result<(), PostgresError> {
    let data = instance.data.clone();
    if !matches!(step, UnloggedStep::Save(_)) && !is_pending(&data) {
        return Ok(());
    }
    briefly_blocking(move || step.run(&data)).await.map_err(transient)
}
