//! Checks that this host meets the requirements of a restore.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use pg_replica_node::api::bytes_text;
use rustix::fs::{Access, access};

use crate::postgres::backup::repository::{installed_version, version_numbers};
use crate::postgres::backup::unfinished::UnfinishedRestore;
use crate::postgres::configuration::instance::{PostgresInstance, free_bytes};
use crate::postgres::configuration::{settings, user_files};
use crate::postgres::data_directory::roles::run_single_user;
use crate::postgres::data_directory::tablespaces;
use crate::postgres::files::{is_empty, sibling};
use crate::postgres::process::session::literal;
use crate::postgres::programs::run;

use super::RestorePlan;

/// Options that keep the trial server apart from any server that is running on this host.
const TRIAL_OPTIONS: [&str; 8] = [
    "--huge_pages=try",
    "--archive_mode=off",
    "--synchronous_standby_names=",
    "--pg_replica.commit_fence=off",
    "--logging_collector=off",
    "--log_destination=stderr",
    "--log_min_messages=warning",
    "--lc_messages=C",
];

impl RestorePlan {
    /// The directory in which the restore is staged, so that an interruption cannot leave partial
    /// data in `instance.data`.
    pub(in crate::postgres::backup) fn work_directory(instance: &PostgresInstance) -> PathBuf {
        sibling(&instance.data, "restoring")
    }

    /// Returns this host's instance with the PostgreSQL version of the backup. Fails if that
    /// version is not installed, or if a disk is not mounted.
    pub fn instance_on(&self, host: &PostgresInstance) -> Result<PostgresInstance> {
        host.disks.check().map_err(anyhow::Error::msg)?;
        let installation = host.installation.of_version(self.major);
        let installation = installation
            .with_context(|| format!("the backup requires PostgreSQL {}", self.major))?;
        Ok(PostgresInstance { installation, ..host.clone() })
    }

    /// Lists the problems on this host that will probably make the restore fail, and how to fix
    /// them. `instance` must come from [`Self::instance_on`].
    pub async fn problems(&self, instance: &PostgresInstance) -> Vec<String> {
        let mut problems = match self.try_server(instance).await {
            Ok(missing_locales) => missing_locales,
            Err(why) => vec![format!("PostgreSQL does not start with the saved settings: {why:#}")],
        };
        problems.extend(self.check_pgbackrest().await);
        let parent = instance.data.parent().unwrap_or(&instance.data);
        let tablespaces = self.cluster.tablespaces.iter().map(PathBuf::as_path);
        for directory in tablespaces.chain([parent, &instance.home]) {
            if access(nearest_existing(directory), Access::WRITE_OK).is_err() {
                problems.push(format!(
                    "cannot write to {}; create this directory and make it writable by user \"{}\"",
                    directory.display(),
                    instance.user
                ));
            }
        }
        // Skip the space check if there are tablespaces, because the data may be spread over
        // several disks. Also skip it after an interrupted restore, whose files are reused.
        let needed = self.backups[0].backup.database_bytes;
        let free = free_bytes(nearest_existing(parent));
        if needed > free
            && self.cluster.tablespaces.is_empty()
            && !Self::work_directory(instance).exists()
        {
            problems.push(format!(
                "the database needs {}, but {} has only {} free; enlarge that disk, or restore on \
                 another host",
                bytes_text(needed),
                parent.display(),
                bytes_text(free)
            ));
        }
        problems
    }

    /// Starts PostgreSQL with the saved settings on an empty scratch database, and tries out the
    /// locales of the saved databases. Returns a message for each locale that is missing.
    async fn try_server(&self, host: &PostgresInstance) -> Result<Vec<String>> {
        host.installation.require_extension()?;
        let scratch = tempfile::tempdir().context("could not create a temporary directory")?;
        let trial = PostgresInstance {
            data: scratch.path().join("data"),
            home: scratch.path().into(),
            parameters: BTreeMap::new(),
            ..host.clone()
        };
        trial.prepare()?;
        let mut initdb = trial.command("initdb");
        // With the smallest segments, any valid `min_wal_size` is accepted.
        initdb.args(["--no-sync", "--no-locale", "--auth=reject", "--wal-segsize=1", "-D"]);
        initdb.arg(&trial.data);
        run(initdb).await?;

        let parameters = settings::lines(&self.cluster.settings.parameters);
        let text = format!("{}\n{parameters}", self.cluster.parameter_files);
        if let Some(why) = user_files::find_error_in_parameters(&trial, &text).await? {
            bail!(why);
        }
        fs::write(trial.data.join("postgresql.conf"), text)?;
        let mut server = trial.command("postgres");
        server.args(["--single", "-D"]).arg(&trial.data).args(TRIAL_OPTIONS);
        server.arg(format!("--data_directory={}", trial.data.display()));
        let try_locale = |locale: &String| {
            format!(
                "do $try$ begin perform set_config('lc_time', {name}, true); \
                 exception when invalid_parameter_value then raise warning \
                 'a database uses the locale %, which is missing on this host; install it', \
                 {name}; end $try$;\n",
                name = literal(locale)
            )
        };
        let sql: String = self.cluster.locales.iter().map(try_locale).collect();
        let mut warnings = run_single_user(server, &sql, "start it").await?;
        warnings.retain(|warning| warning.starts_with("a database uses"));
        Ok(warnings)
    }

    /// Checks that the installed pgBackRest is new enough. An older version can list and verify a
    /// block incremental backup, but cannot restore it.
    async fn check_pgbackrest(&self) -> Option<String> {
        let made_by = &self.backups[0].backup.pgbackrest_version;
        let installed = installed_version().await.ok()?;
        let has_blocks = self.cluster.settings.backup.get("block").is_some_and(|it| it == "y");
        let is_older = installed.iter().take(2).lt(version_numbers(made_by).iter().take(2));
        (has_blocks && is_older).then(|| {
            format!(
                "the backup was taken by pgBackRest {made_by} with backup.block enabled, so older \
                 versions cannot restore it; install pgBackRest {made_by} on this host"
            )
        })
    }

    /// Lists the directories that already contain another database. They must be moved out of the
    /// way before the restore.
    #[must_use]
    pub fn occupied_directories(&self, instance: &PostgresInstance) -> Vec<PathBuf> {
        let mut occupied = Vec::new();
        if !is_empty(&instance.data).unwrap_or(false) {
            occupied.push(instance.data.clone());
        }
        let unfinished = UnfinishedRestore::load(&Self::work_directory(instance));
        for tablespace in &self.cluster.tablespaces {
            let contents = tablespaces::contents(tablespace).unwrap_or(vec![tablespace.clone()]);
            occupied.extend(contents.into_iter().filter(|it| !unfinished.owns(it)));
        }
        occupied
    }
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path)
}
