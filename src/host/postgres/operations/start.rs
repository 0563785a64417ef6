//! Starts the server. The node first writes the settings and fixes anything that would prevent
//! startup, such as stale timeline history or parameters that are incompatible with the primary.

use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::ToDiagnostic;
use pg_replica_protocol::postgres::{PostgresError, StartMode};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings::ServerSettings;
use crate::postgres::configuration::sync_standby_names::SyncStandbyNames;
use crate::postgres::configuration::{parameters, user_files};
use crate::postgres::data_directory::{check_startable, note_started};
use crate::postgres::directory_state;
use crate::postgres::files::{remove_file, replace_file, transient};
use crate::postgres::process::kill::{KillReason, kill_server};
use crate::postgres::process::server::ServerStartError;
use crate::postgres::process::session::{LOCAL_TIMEOUT, Session};
use crate::postgres::process::{server, stuck_startup};
use crate::postgres::replication::{sync_standbys, user_slots};
use crate::postgres::wal::control_file::ControlFile;
use crate::postgres::wal::timeline_epochs::TimelineEpochs;
use crate::postgres::wal::timeline_history::TimelineHistory;

use super::adopted_unlogged::prepare_unlogged_for_start;
use super::restore_access::restore_access_now;
use super::volume_ages::CountAt;
use super::{ManagedServer, OsPostgres, stale_history};

/// The parameter name. A file with the same name in the node's home directory records the value
/// used at the last successful start.
const BUFFERS: &str = "shared_buffers";

impl OsPostgres {
    /// Starts the server. New parameters can make startup fail, for example if this host has too
    /// little memory. In that case, the server is started with the last known good parameters.
    pub(super) async fn start_with_fallback(&self, mode: &StartMode) -> Result<(), PostgresError> {
        let instance = self.instance();
        let wanted = self.0.parameters.current().values;
        // A canceled start may have left the fallback parameters in the file.
        parameters::save(instance, &wanted).map_err(transient)?;
        let Err(why) = self.start_server(mode, None).await else {
            return parameters::save_proven(instance, &wanted, &[]).map_err(transient);
        };
        let proven = parameters::load_proven(instance).map_err(transient)?;
        let why = match why {
            ServerStartError::Exited(why) if proven != wanted => why,
            ServerStartError::Exited(why) | ServerStartError::Other(why) => return Err(why),
        };
        parameters::save(instance, &proven).map_err(transient)?;
        self.start_server(mode, None).await?;
        self.0.parameters.note_fallback(proven, wanted, why.to_diagnostic());
        Ok(())
    }

    /// Starts the server and waits until it responds. For a standby that is about to be promoted,
    /// `standby_sync` gives the synchronous standbys that it will need as a primary.
    ///
    /// The future is boxed, because it would add many kilobytes to each caller's future.
    pub(super) fn start_server(
        &self,
        mode: &StartMode,
        standby_sync: Option<SyncStandbyNames>,
    ) -> impl Future<Output = Result<(), ServerStartError>> {
        Box::pin(self.configure_and_start(mode, standby_sync))
    }

    async fn configure_and_start(
        &self,
        mode: &StartMode,
        standby_sync: Option<SyncStandbyNames>,
    ) -> Result<(), ServerStartError> {
        let instance = self.instance();
        self.0.parameters.set_pending_restart(Vec::new());
        self.0.sync_standbys.forget_request();
        directory_state::settle(&instance.data).map_err(transient)?;
        check_startable(instance)?;
        self.0.volumes.advance(CountAt::Start).await?;
        self.server().use_good_files().await?;
        user_files::include_for_start_by_hand(instance);
        let signal = instance.data.join("standby.signal");
        // An interrupted restore leaves this file behind, and it would prevent the server from
        // starting as a primary.
        remove_file(&instance.data.join("recovery.signal")).map_err(transient)?;
        // If there is no upstream, keep the replication mode found in the data directory. It comes
        // from the previous run, or from the server that the base backup was taken from.
        let ServerSettings { sync, subscribers_wait_for, .. } = ServerSettings::read(instance);
        let mut upstream_is_async = sync.is_async();
        let mut settings = ServerSettings { subscribers_wait_for, ..ServerSettings::default() };
        match mode {
            StartMode::Primary { sync, .. } => {
                check_promoted(instance)?;
                remove_file(&signal).map_err(transient)?;
                settings.sync = SyncStandbyNames::of(sync);
            }
            StartMode::Standby { .. } => {
                replace_file(&signal, b"").map_err(transient)?;
                settings.accepts_clients =
                    standby_sync.as_ref().is_none_or(SyncStandbyNames::is_async);
            }
        }
        let mut upstream_history = None;
        if let StartMode::Standby { upstream: Some(upstream) } = mode {
            let info = self.0.upstream.queries().info(instance, upstream).await?;
            // This must run after the queries above, which resolve the upstream's IP address.
            settings.set_upstream(instance, Some(upstream));
            upstream_history.clone_from(&info.history);
            upstream_is_async = info.is_async;
            let seen = self.observation().await?;
            self.0.upstream.prepare_to_follow(upstream, &info, &seen)?;
        } else {
            self.0.upstream.forget().await;
        }
        if matches!(mode, StartMode::Standby { .. }) {
            let usual = || SyncStandbyNames::of_standby(upstream_is_async);
            settings.sync = standby_sync.unwrap_or_else(usual);
        }
        let sync = settings.sync.clone();
        sync_standbys::forget(instance).map_err(transient)?;
        self.server().change_settings(|present| *present = settings)?;
        note_started(instance).map_err(transient)?;
        prepare_unlogged_for_start(instance, mode).await?;
        let mut overrides = prepare_start(instance, mode, upstream_history.as_ref()).await?;
        let (epoch, has_no_upstream) = match mode {
            StartMode::Primary { epoch, .. } => (Some(*epoch), false),
            StartMode::Standby { upstream } => (None, upstream.is_none()),
        };
        let lease_file = self.server().create_lease_file(epoch).map_err(transient)?;
        let mut started = server::start(instance, &lease_file, &overrides, has_no_upstream).await;
        if let Some(less) = started.as_ref().err().and_then(|why| memory_fallback(instance, why)) {
            overrides.extend(less);
            started = server::start(instance, &lease_file, &overrides, has_no_upstream).await;
        }
        let accepts_sessions = started?;
        self.0.binaries.note_restart();
        self.0
            .parameters
            .set_pending_restart(overrides.iter().map(|(name, _)| (*name).to_owned()).collect());
        if let Err(why) = finish_start(self.server(), accepts_sessions).await {
            kill_server(&instance.data, KillReason::UnusableAfterStart(why.clone().into())).await;
            return Err(why);
        }
        // Every process started with this setting, so it has already settled.
        Ok(self.0.sync_standbys.note_settled(&sync)?)
    }
}

/// Fails if the server is running but unusable.
async fn finish_start(
    server: &ManagedServer,
    accepts_sessions: bool,
) -> Result<(), ServerStartError> {
    server.observer().wait_until_listening().await.map_err(PostgresError::from)?;
    if !accepts_sessions {
        return stuck_startup::store(server.instance()).await;
    }
    match server.session().await {
        Ok(session) => {
            restore_access_now(server, &session).await;
            note_memory(server.instance(), &session).await;
            Ok(())
        }
        // A standby that has lost all its tables would still stream, and could be elected.
        Err(why) if why.shows_damage() => {
            Err(PostgresError::Permanent(PostgresError::from(why).to_diagnostic()).into())
        }
        // The login may be blocked by a client's lock that was replayed from the WAL. That is not a
        // startup failure.
        Err(_) => Ok(()),
    }
}

/// Returns fallback memory settings if startup failed for lack of shared memory. They are based on
/// the last successful start. This problem cannot be detected without starting the server. Changes
/// to cluster-wide parameters are rolled back before this fallback is tried.
fn memory_fallback(
    instance: &PostgresInstance,
    why: &ServerStartError,
) -> Option<[(&'static str, u64); 2]> {
    let is_out_of_memory = why.to_string().contains("could not map anonymous shared memory");
    if !is_out_of_memory
        || parameters::load(instance).ok() != parameters::load_proven(instance).ok()
    {
        return None;
    }
    let buffers = instance.read_text(&instance.home.join(BUFFERS)).ok()?.parse().ok()?;
    tracing::warn!(
        "{why}; starting with the previous shared_buffers and without huge_pages. Correct these \
         parameters in postgresql.conf or with ALTER SYSTEM"
    );
    Some([(BUFFERS, buffers), ("huge_pages", 0)])
}

/// Records `shared_buffers` for [`memory_fallback`]. Errors are ignored, because the server is
/// already running.
async fn note_memory(instance: &PostgresInstance, session: &Session) {
    let query = format!("select setting from pg_show_all_settings() where name = '{BUFFERS}'");
    if let Ok(row) = session.row(&query, LOCAL_TIMEOUT).await {
        let buffers = row.text(0).unwrap_or_default();
        let _ = instance.write_if_changed(&instance.home.join(BUFFERS), buffers);
    }
}

fn check_promoted(instance: &PostgresInstance) -> Result<(), PostgresError> {
    let epochs = TimelineEpochs::read(&instance.data).map_err(transient)?;
    if epochs.has_requested_promotion() {
        let why = "cannot start as a primary because the last promotion was interrupted and the \
                   server is still a standby";
        return Err(PostgresError::Transient(why.into()));
    }
    Ok(())
}

/// Removes stale timeline history from a standby's data directory. Returns the parameters that must
/// override the configuration files when the server starts.
async fn prepare_start(
    instance: &PostgresInstance,
    mode: &StartMode,
    upstream_history: Option<&TimelineHistory>,
) -> Result<Vec<(&'static str, u64)>, PostgresError> {
    if matches!(mode, StartMode::Primary { .. }) {
        return Ok(Vec::new());
    }
    let control = ControlFile::read(instance).await?;
    user_slots::remove_unusable(instance).map_err(transient)?;
    let (timeline, lsn) = control.min_recovery_point;
    if upstream_history.is_some_and(|history| !history.contains((timeline, lsn))) {
        return Err(PostgresError::Permanent(diagnostic!(
            "the data directory needs WAL on {} up to {} to become consistent, but that WAL is \
             not in the upstream's history; a new base backup is required",
            timeline,
            lsn
        )));
    }
    stale_history::remove_before_start(instance, &control).await?;
    let minimums = control.standby_minimums;
    let mut overrides = parameters::below_minimum(instance, minimums.clone()).await?;
    if control.crashed {
        // This server was the primary when it crashed, and will probably be elected again.
        overrides.extend(parameters::raised_since(instance, minimums).map_err(transient)?);
    }
    Ok(overrides)
}
