//! Gives the HTTP API access to the local PostgreSQL server and to pgBackRest.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use pg_replica_host::postgres::{OsPostgres, Repository};
use pg_replica_node::api::{DatabaseHost, HbaRule};
use pg_replica_node::event_log::RecentHistory;
use pg_replica_protocol::control::{ControlState, Settings, SettingsChange, is_backup_schedule};
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use serde_json::{Value, json};

pub(super) struct ThisHost(pub(super) OsPostgres);

impl DatabaseHost for ThisHost {
    fn check_settings(
        &self,
        change: SettingsChange,
        next: Settings,
    ) -> BoxFuture<'_, Result<(), Diagnostic>> {
        Box::pin(async move {
            self.0.check_parameters(&change.parameters).await?;
            if let Some(rules) = &change.hba {
                self.0.access().check_rules(rules).await?;
            }
            let is_only_schedule = change.backup.keys().all(|name| is_backup_schedule(name));
            if is_only_schedule || !next.backup.contains_key("repository") {
                return Ok(());
            }
            Repository::try_out(self.0.instance(), &next.backup).await.map_err(|why| {
                diagnostic!("could not write to backup.repository: {}", format!("{why:#}"))
            })
        })
    }

    fn hba_rules(&self) -> BoxFuture<'_, anyhow::Result<Vec<HbaRule>>> {
        Box::pin(async { self.0.access().hba_rules().await })
    }

    fn history(
        &self,
        limit: u32,
        recent: RecentHistory,
    ) -> BoxFuture<'_, Result<Value, Diagnostic>> {
        Box::pin(async move { self.0.read_history(limit, &recent).await })
    }

    fn backups(&self, control: Arc<ControlState>) -> BoxFuture<'_, Result<Value, Diagnostic>> {
        Box::pin(async move {
            let list =
                async { Repository::of_cluster(self.0.instance(), &control)?.backup_list().await };
            list.await
                .map(|list| json!(list))
                .map_err(|why| diagnostic!("could not list the backups: {}", format!("{why:#}")))
        })
    }
}
