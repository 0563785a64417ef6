//! A stand-in for the node. It runs the operations that it is given on the real `OsPostgres`, and
//! exits. The test starts it as a separate process, so that it can be killed.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Parser;
use pg_replica_cli::config::{Config, ConfigArgs};
use pg_replica_host::OsClock;
use pg_replica_host::postgres::OsPostgres;
use pg_replica_node::env::{Clock, Postgres};
use pg_replica_protocol::control::{Timing, UpgradePlan};
use pg_replica_protocol::ids::{ClusterId, CommandId, Epoch, NodeId, SystemId};
use pg_replica_protocol::postgres::{
    Observation, PostgresError, SecondDirectory, StartMode, StopMode, SyncStandbys, UpgradeWork,
    Upstream,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub(crate) const SUBCOMMAND: &str = "operate";
pub(crate) const NEW_MAJOR: u32 = 18;

const CLUSTER: ClusterId = ClusterId(1);
const RETRIES: u32 = 40;
const PAUSE: Duration = Duration::from_millis(50);

/// The numbers are epochs. The source is always n1.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Prints a [`Seen`].
    Observe,
    Initdb,
    BaseBackup(u64),
    Rewind(u64),
    StartDetached,
    StartFollowing(u64),
    StartPrimary(u64),
    Follow(u64),
    Promote(u64),
    /// Goes back to the parameters in the configuration, which do not include archiving.
    ResetParameters,
    ShutDown,
    Kill,
    CheckUpgrade,
    Convert(u64),
    Relink(u64, SystemId),
    KeepOld,
    KeepNew,
}

/// The parts of an observation that the checks need.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) system_id: Option<SystemId>,
    pub(crate) is_usable: bool,
    pub(crate) is_damaged: bool,
    pub(crate) is_complete: bool,
    pub(crate) is_adopted: bool,
    /// Whether a cluster would start a server here.
    pub(crate) is_managed: bool,
}

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    config: ConfigArgs,
    /// A JSON list.
    operations: String,
}

pub(crate) fn main() -> ExitCode {
    let arguments = Arguments::parse_from(std::env::args().skip(1));
    let loaded = arguments.config.load().unwrap();
    let operations: Vec<Operation> = serde_json::from_str(&arguments.operations).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let result = runtime.block_on(async {
        let postgres = OsPostgres::new(loaded.postgres_instance()?.unwrap())?;
        for operation in operations {
            run_with_retries(&postgres, &loaded.config, operation).await?;
        }
        anyhow::Ok(())
    });
    // A dropped runtime would wait for the background tasks.
    runtime.shutdown_background();
    result.map_or_else(
        |why| {
            eprintln!("{why:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// An operation fails while the source has yet to answer a query. An injected error is not retried,
/// so that the test sees the state that it leaves.
async fn run_with_retries(
    postgres: &OsPostgres,
    config: &Config,
    operation: Operation,
) -> Result<()> {
    let is_early = |why: &str| why.contains("waiting for") || why.contains("has not yet");
    for _ in 0..RETRIES {
        match run(postgres, config, operation).await {
            Err(PostgresError::Transient(why)) if is_early(why.reveal()) => sleep(PAUSE).await,
            result => return Ok(result?),
        }
    }
    bail!("the source did not answer during {operation:?}")
}

async fn run(
    postgres: &OsPostgres,
    config: &Config,
    operation: Operation,
) -> Result<(), PostgresError> {
    let source = |epoch| Upstream {
        node: NodeId(1),
        address: config.members[&NodeId(1)].postgres.as_ref().unwrap().to_string(),
        epoch: Epoch(epoch),
        is_forwarded: false,
        timeout: Timing::default().replication_timeout(),
    };
    let upgrade = async |work, epoch| postgres.upgrade(&work, Epoch(epoch)).await;
    let plan = UpgradePlan { to: NEW_MAJOR, ..UpgradePlan::default() };
    match operation {
        Operation::Observe => {
            println!("{}", serde_json::to_string(&Seen::of(&postgres.observe().await?)).unwrap());
            Ok(())
        }
        Operation::Initdb => postgres.initdb(CLUSTER, Epoch(1)).await.map(drop),
        Operation::BaseBackup(epoch) => postgres.base_backup(&[source(epoch)]).await,
        Operation::Rewind(epoch) => postgres.rewind(&source(epoch)).await.map(drop),
        Operation::StartDetached => postgres.start(&StartMode::Standby { upstream: None }).await,
        Operation::StartFollowing(epoch) => {
            postgres.start(&StartMode::Standby { upstream: Some(source(epoch)) }).await
        }
        Operation::StartPrimary(epoch) => {
            let sync = SyncStandbys::default();
            postgres.start(&StartMode::Primary { epoch: Epoch(epoch), sync }).await?;
            open(postgres, Epoch(epoch)).await
        }
        Operation::Follow(epoch) => postgres.follow(&source(epoch)).await,
        Operation::Promote(epoch) => {
            postgres.detach().await?;
            postgres.promote(Epoch(epoch)).await?;
            open(postgres, Epoch(epoch)).await
        }
        Operation::ResetParameters => {
            postgres.access().update_logins(&BTreeSet::from([NodeId(1), NodeId(2)])).unwrap();
            postgres.set_parameters(&postgres.instance().parameters).await
        }
        Operation::ShutDown => postgres.stop(StopMode::Fast).await,
        Operation::Kill => postgres.stop(StopMode::Immediate).await,
        Operation::CheckUpgrade => {
            upgrade(UpgradeWork::Check { id: CommandId(1), plan, copies: false }, 0).await?;
            await_check(postgres).await
        }
        Operation::Convert(epoch) => {
            upgrade(UpgradeWork::Convert { cluster: CLUSTER, plan, needs_standbys: true }, epoch)
                .await
        }
        Operation::Relink(epoch, new) => {
            upgrade(UpgradeWork::Relink(source(epoch), new), epoch).await
        }
        Operation::KeepOld => upgrade(UpgradeWork::KeepOld, 0).await,
        Operation::KeepNew => upgrade(UpgradeWork::KeepNew, 0).await,
    }
}

/// Lets clients use the primary for longer than any test runs.
async fn open(postgres: &OsPostgres, epoch: Epoch) -> Result<(), PostgresError> {
    let until = OsClock.now() + Duration::from_hours(24);
    postgres.extend_lease(epoch, until, until).await?;
    postgres.accept_clients().await
}

async fn await_check(postgres: &OsPostgres) -> Result<(), PostgresError> {
    loop {
        let second = postgres.observe().await?.second_directory;
        if let Some(SecondDirectory::Empty(_, Some(result))) = second {
            return result.map_err(PostgresError::Permanent);
        }
        sleep(PAUSE).await;
    }
}

impl Seen {
    fn of(seen: &Observation) -> Self {
        let has_epoch = seen.history.iter().any(|origin| origin.epoch != Epoch::default());
        Self {
            system_id: seen.system_id,
            is_usable: seen.is_usable(),
            is_damaged: seen.damage().is_some(),
            is_complete: seen.complete,
            is_adopted: seen.is_adopted && !seen.restored,
            is_managed: has_epoch || (seen.is_adopted && !seen.restored),
        }
    }
}
