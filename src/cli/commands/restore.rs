//! `pg_replica restore`: restores a backup to create a new cluster or a standby.

use anyhow::{Result, ensure};
use clap::Args;
use pg_replica_host::postgres::{
    AccessSource, PostgresInstance, Purpose, RestorePlan, adopt, restore,
};
use tokio::runtime::Builder;

use crate::client::ApiClient;
use crate::config::{ConfigArgs, LoadedConfig};
use crate::error::{CliError, start_runtime};
use crate::screen::print_line;
use crate::screen::restore_plan::{member_names, plan_text};
use crate::service::restored::{self, BackupChoice};

use super::cluster::confirm;

/// The arguments of `pg_replica restore`.
#[derive(Args)]
#[command(after_help = PREPARATION)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    choice: BackupChoice,
    /// Show the plan, try out the saved settings on this host and verify the backup, without
    /// restoring. Nothing is changed, so the old cluster can keep running.
    #[arg(long, requires = "from")]
    check: bool,
    /// List the repository's backups of clusters that have this cluster's name, without restoring.
    /// Prints nothing if there are none.
    #[arg(long, requires = "from", conflicts_with = "check")]
    list: bool,
    /// Restore the backup as a standby of the running cluster, rather than as the initial database
    /// of a new cluster.
    #[arg(long, conflicts_with_all = ["target", "target_timeline", "no_backups", "config_members"])]
    standby: bool,
    /// The `restore_command` to use if another backup tool has already restored the files into the
    /// data directory [default: the command that the tool wrote to postgresql.auto.conf].
    #[arg(long, value_name = "COMMAND", conflicts_with = "from")]
    restore_command: Option<String>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

const PREPARATION: &str = "\
Run this command with --check first, while the old cluster is still up. Then run the restore on
one data member's host before starting any member of the new cluster. Finally, start all members.
See docs/tasks/restore.md for examples.";

impl RestoreArgs {
    pub(super) fn run(self) -> Result<(), CliError> {
        let loaded = self.config.load()?;
        let Some(instance) = loaded.postgres_instance()? else {
            return Err(CliError::usage(
                "this member is a witness; run this command on a data member",
            ));
        };
        let runtime = start_runtime(Builder::new_current_thread())?;
        if self.list {
            let lines = runtime.block_on(self.choice.existing(&loaded.config.cluster))?;
            lines.iter().for_each(|line| print_line(line));
            return Ok(());
        }
        if self.choice.from.is_none() {
            runtime.block_on(self.recover_in_place(&instance))?;
            if !self.standby {
                super::adopt::prepare(&loaded, &instance, None, false)?;
            }
            return Ok(());
        }
        runtime.block_on(async {
            let plan = self.choice.plan(&loaded.config, &instance, self.purpose()).await?;
            print_line(&plan_text(&plan, self.purpose()));
            if self.check {
                return Ok(self.check(&plan, &loaded, &instance).await?);
            }
            self.fetch(&plan, &loaded, instance).await
        })
    }

    fn purpose(&self) -> Purpose {
        if self.standby { Purpose::Standby } else { Purpose::NewCluster }
    }

    async fn check(
        &self,
        plan: &RestorePlan,
        loaded: &LoadedConfig,
        instance: &PostgresInstance,
    ) -> Result<()> {
        let mut problems = plan.problems(&plan.instance_on(instance)?).await;
        let mut in_use = plan.occupied_directories(instance);
        if !self.standby {
            let members = restored::check_members(&loaded.config, &plan.cluster);
            problems.extend(members.err().map(|why| why.to_string()));
            if loaded.config.store_dir().exists() {
                in_use.push(loaded.config.state_dir.clone());
            }
        }
        ensure!(
            problems.is_empty(),
            "the restore would probably fail:\n- {}",
            problems.join("\n- ")
        );
        plan.verify().await?;
        if in_use.is_empty() {
            print_line("The restore can begin.");
            return Ok(());
        }
        let hosts = if self.standby { "this host" } else { "every member" };
        print_line(&format!(
            "The restore can begin after you stop pg_replica on {hosts} and move these \
             directories out of the way:"
        ));
        in_use.iter().for_each(|directory| print_line(&format!("  {}", directory.display())));
        Ok(())
    }

    async fn fetch(
        &self,
        plan: &RestorePlan,
        loaded: &LoadedConfig,
        mut instance: PostgresInstance,
    ) -> Result<(), CliError> {
        if !self.standby {
            check_cluster_is_new(loaded).await?;
            restored::check_members(&loaded.config, &plan.cluster)?;
        }
        restored::check_host(plan, &instance).await?;
        self.confirm(&format!("from stanza {}", plan.stanza()), &instance)?;
        let data = instance.data.display().to_string();
        if self.standby {
            plan.run(&instance, print_line).await?;
            print_line(&format!("Restored {data}. Now start pg_replica on this host."));
            return Ok(());
        }
        restored::for_new_cluster(plan, &loaded.config, &mut instance).await?;
        adopt(&instance, None, false).await?;
        let end = plan.end.time.map_or_else(|| plan.end.lsn.to_string(), |time| time.to_string());
        let members = member_names(&plan.cluster.members);
        print_line(&format!("Restored {data} up to {end}. Now start pg_replica on {members}."));
        if matches!(plan.access, AccessSource::Unknown { .. }) {
            print_line(
                "WARNING: No access rules were restored. Grant access with `pg_replica config set \
                 hba=RULE` and `pg_replica access grant`.",
            );
        }
        Ok(())
    }

    async fn recover_in_place(&self, instance: &PostgresInstance) -> Result<(), CliError> {
        let data = instance.data.display();
        self.confirm(&format!("in {data}"), instance)?;
        let choice = &self.choice;
        let wanted = [
            ("restore_command", self.restore_command.clone()),
            ("recovery_target_time", choice.target_time.clone()),
            ("recovery_target_lsn", choice.target_lsn.clone()),
            ("recovery_target_name", choice.target_name.clone()),
            ("recovery_target_timeline", choice.target_timeline.map(|it| it.to_string())),
        ];
        let wanted = wanted.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let recovered =
            restore(instance, self.purpose(), &Vec::from_iter(wanted), print_line).await;
        let last = recovered?.unwrap_or("none after the backup".into());
        print_line(&format!("Recovered {data}. Last commit: {last}."));
        if self.standby {
            print_line("Now start pg_replica on this host.");
        }
        Ok(())
    }

    fn confirm(&self, which: &str, instance: &PostgresInstance) -> Result<(), CliError> {
        let role = if self.standby { "a standby of" } else { "the initial database of the new" };
        let question =
            format!("Restore the backup {which} as {role} cluster {}?", instance.cluster);
        Ok(confirm(&question, self.yes)?)
    }
}

/// Refuses to restore into a cluster that has already been bootstrapped, because its members cannot
/// be rolled back to an earlier state.
async fn check_cluster_is_new(loaded: &LoadedConfig) -> Result<()> {
    let config = &loaded.config;
    let api = config.api_urls().iter().map(|url| url.replace("http://", "https://")).collect();
    let status =
        ApiClient::with_certificate(api, loaded.credentials.tls.member.pem()).status().await;
    ensure!(
        !config.store_dir().exists() && !status.is_ok_and(|status| status.epoch > 0),
        "cluster {} already exists; restore onto other hosts, or first stop all its members and \
         move their state and data directories out of the way",
        config.cluster
    );
    Ok(())
}
