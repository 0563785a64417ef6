//! Controls who may log in to the server. Client access depends on the cluster's `hba` setting,
//! while members authenticate with certificates.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context;
use pg_replica_node::api::HbaRule;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::ids::NodeId;
use pg_replica_protocol::postgres::PostgresError;

use crate::postgres::configuration::{hba, user_files};
use crate::postgres::files::{blocking, briefly_blocking, transient};
use crate::postgres::process::server;

use super::ManagedServer;

/// Reads, validates and installs the server's authentication rules.
pub struct ServerAccess {
    pub(super) server: Arc<ManagedServer>,
}

impl ServerAccess {
    /// Checks that this host could use these rules as the cluster's `hba` setting.
    pub async fn check_rules(&self, rules: &[String]) -> Result<(), Diagnostic> {
        if self.server.instance().restrict_commands && !rules.is_empty() {
            return Err("postgres.restrict_commands is enabled on this host; add the rules to \
                 postgres.hba in each host's configuration file instead"
                .into());
        }
        user_files::check_rules(self.server.instance(), rules).await
    }

    /// Returns the client authentication rules most recently written for this server.
    pub async fn hba_rules(&self) -> anyhow::Result<Vec<HbaRule>> {
        let own = self.server.clone();
        let rules = blocking(move || hba::client_rules(own.instance())).await;
        rules.context("could not read the access rules")
    }

    /// Whether these rules differ from those saved by [`Self::use_hba`].
    pub async fn hba_differs(&self, rules: &[String]) -> bool {
        let own = self.server.clone();
        let kept =
            briefly_blocking(move || own.instance().read_text(&own.instance().cluster_hba_file()));
        kept.await.is_ok_and(|kept| kept != rules.join("\n"))
    }

    /// Saves the cluster's `hba` setting, and returns whether it was also applied to a running
    /// server.
    pub async fn use_hba(&self, rules: &[String]) -> Result<bool, PostgresError> {
        let own = self.server.clone();
        let text = rules.join("\n");
        let write = move || {
            own.instance().write_if_changed(&own.instance().cluster_hba_file(), &text)?;
            Ok(own.own_server().is_some())
        };
        let runs = blocking(write).await.map_err(transient)?;
        if runs {
            self.server.check_user_files().await?;
            self.server.write_settings_again()?;
        }
        Ok(runs)
    }

    /// Installs the current certificates, and allows only these members to log in. This bypasses
    /// the operation lock, because the running operation may be waiting for one of those logins.
    pub fn update_logins(&self, members: &BTreeSet<NodeId>) -> Result<(), PostgresError> {
        let instance = self.server.instance();
        let settings = self.server.settings();
        let update = || {
            let has_changed = instance.write_tls_files()? | hba::set_members(instance, members)?;
            if has_changed {
                hba::write(instance, settings.accepts_clients)?;
                server::reload(&instance.data);
            }
            Ok(())
        };
        update().map_err(transient)
    }
}
