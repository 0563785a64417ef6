//! The pre-upgrade check, which each member runs while its server remains online. The check also
//! runs the new version's `initdb`. On the primary, `pg_upgrade` later populates the resulting
//! empty database.

use std::io;

use pg_replica_protocol::control::UpgradePlan;
use pg_replica_protocol::diagnostic;
use pg_replica_protocol::diagnostic::Diagnostic;
use pg_replica_protocol::postgres::{Observation, PostgresError, ServerRole};

use crate::mounts::is_mount_point;
use crate::postgres::backup::repository::installed_version;
use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::parameters;
use crate::postgres::configuration::settings::{self, ServerSettings};
use crate::postgres::configuration::user_files::{self, UserFile};
use crate::postgres::data_directory::retained;
use crate::postgres::data_directory::wal_directory::new_wal_option;
use crate::postgres::files::{exchange, remove_file, replace_file, transient};
use crate::postgres::managed_server::ManagedServer;
use crate::postgres::process::session::{REMOTE_TIMEOUT, Row};
use crate::postgres::programs::run;
use crate::postgres::replication::user_slots;

use super::relation_files::is_catalog;
use super::{
    Upgrader, bundle, carry_over_files, databases, pg_upgrade, require, second_of_version,
    would_be_lost,
};

const FACTS: &str = "select (select rolname from pg_authid where oid = 10) as superuser, \
     current_setting('data_checksums')::boolean as has_checksums, \
     pg_size_bytes(current_setting('wal_segment_size')) >> 20 as segment_mb, \
     (select count(*) > 0 from pg_subscription) as has_subscriptions, \
     (select min(roname) from pg_replication_origin where roname !~ '^pg_') as origin, \
     current_setting('archive_mode') <> 'off' as archives, \
     current_setting('archive_command') as command, \
     coalesce(current_setting('archive_library', true), '') <> '' as has_library";

/// The `pg_control` fields that are determined by `initdb` or `pg_checksums`.
const PAGE_FORMAT: &str = "select * from json_each_text(to_json(pg_control_init())) order by key";

/// `pg_upgrade` migrates logical slots and subscriptions only when upgrading from this version or
/// later.
const KEEPS_LOGICAL_REPLICATION: u32 = 17;
/// Disk space for the new database's WAL and for `pg_upgrade`'s schema dumps.
const SPARE_BYTES: u64 = 256 << 20;

impl Upgrader {
    /// `copies` means that this member will take a base backup instead of relinking its files.
    pub(super) async fn check_upgrade(
        &self,
        seen: &Observation,
        plan: &UpgradePlan,
        copies: bool,
    ) -> Result<(), PostgresError> {
        let old = self.instance();
        let to = plan.to;
        let present = &old.installation;
        require(
            to > present.major(),
            diagnostic!("this member already runs {}; specify a newer version", present),
        )?;
        let new = self.on_files(move |old| second_of_version(old, to)).await?;
        let extension = new.installation.require_extension();
        extension.map_err(Diagnostic::public).map_err(PostgresError::Permanent)?;
        let facts = self.server.session().await?.row(FACTS, REMOTE_TIMEOUT).await?;
        check_next_archive(old, seen, plan, &facts).await?;
        check_replication(&self.server, seen, plan, &facts).await?;
        if !copies {
            self.check_page_format().await?;
        }
        self.make_empty_second().await?;
        self.on_files(move |old| check_disks(old, copies)).await?;
        let superuser = facts.text("superuser").unwrap_or_default();
        let is_plain = !superuser.contains(['"', '\n', '\r']) && !superuser.starts_with('/');
        require(
            is_plain,
            "the name of the bootstrap superuser cannot be used in pg_hba.conf; rename that role",
        )?;
        pg_upgrade::prepare_directory(old, superuser).map_err(transient)?;
        create_database(&new, superuser, &facts).await?;
        self.check_configuration(&new).await?;
        databases::check(old, &new, plan).await?;
        replace_file(&old.upgrade_login_file(), superuser.as_bytes()).map_err(transient)?;
        self.server.write_settings_again()?;
        let checked = pg_upgrade::check(old, &new).await;
        self.end_login_of_check().and(checked)
    }

    pub(super) fn end_login_of_check(&self) -> Result<(), PostgresError> {
        let file = self.instance().upgrade_login_file();
        if !file.exists() {
            return Ok(());
        }
        remove_file(&file).map_err(transient)?;
        self.server.write_settings_again()
    }

    /// Checks that this standby has the same page format as the primary, which is required for
    /// relinking. If every standby failed to relink, clients would be left waiting for an upgrade
    /// that cannot finish.
    async fn check_page_format(&self) -> Result<(), PostgresError> {
        let Some(upstream) = self.server.connect_to_upstream().await? else { return Ok(()) };
        let remote = upstream.rows(PAGE_FORMAT, REMOTE_TIMEOUT).await?;
        let own = self.server.session().await?.rows(PAGE_FORMAT, REMOTE_TIMEOUT).await?;
        let show = |row: &Row, column| Diagnostic::public(row.text(column).unwrap_or_default());
        for (own, remote) in own.iter().zip(&remote) {
            let why = diagnostic!(
                "{} is {} on this member but {} on the primary; use pg_checksums to give all \
                 members the same setting, or run `pg_replica reinit {}`",
                show(own, "key"),
                show(own, "value"),
                show(remote, "value"),
                self.instance().node
            );
            require(own.text("value") == remote.text("value"), why)?;
        }
        Ok(())
    }

    /// Checks that the new version accepts this member's configuration.
    async fn check_configuration(&self, new: &PostgresInstance) -> Result<(), PostgresError> {
        let refused = |why: Diagnostic| {
            PostgresError::Permanent(diagnostic!(
                "{} rejects {}; fix this before upgrading",
                new.installation,
                why
            ))
        };
        let cluster_parameters = parameters::load(new).map_err(transient)?;
        let checked = parameters::check(new, &cluster_parameters).await;
        checked.map_err(|why| refused(diagnostic!("the cluster's parameters: {}", why)))?;
        let own = new.clone();
        self.on_files(move |old| {
            carry_over_files(&old.data, &own.data)?;
            let text = settings::text(&own, &ServerSettings::default(), cluster_parameters)?;
            replace_file(&own.data.join(settings::FILE), text.as_bytes())?;
            // Remove the last known good copies of the configuration files, because only the old
            // version has validated them.
            UserFile::ALL.iter().try_for_each(|file| remove_file(&file.copy(&own)))
        })
        .await?;
        let broken = user_files::check(new).await.map_err(transient)?;
        let Some(broken) = broken.first() else { return Ok(()) };
        tracing::warn!("{} rejects {}: {}", new.installation, broken.place, broken.why);
        let second = new.data.to_string_lossy();
        let data = self.instance().data.to_string_lossy();
        let place = Diagnostic::public(broken.place.replace(&*second, &data));
        Err(refused(diagnostic!("{}: {}", place, broken.why.replace(&*second, &data))))
    }
}

/// Checks that the old archive will be complete, and that the new version has a separate archive.
async fn check_next_archive(
    instance: &PostgresInstance,
    seen: &Observation,
    plan: &UpgradePlan,
    facts: &Row,
) -> Result<(), PostgresError> {
    let details = &seen.details;
    let archive = details.archive.clone().unwrap_or_default();
    require(archive.failed_file.is_none(), "archiving is failing; see `pg_replica status`")?;
    // After the shutdown, we read `archive_mode` from the configuration files to find out whether
    // the server was archiving. The files must therefore match the running server.
    let is_changing = details.pending_restart.iter().any(|name| name == "archive_mode");
    require(!is_changing, "archive_mode has changed; run `pg_replica restart --pending` first")?;
    if instance.backup_config().exists() {
        return check_pgbackrest(plan.to).await;
    }
    let command = facts.text("command").unwrap_or_default();
    if !facts.is_true("archives") {
        return Ok(());
    }
    let why = "archive_mode is on but archive_command is empty, so the upgrade would delete \
               unarchived WAL; set the command, or turn archive_mode off";
    require(!command.is_empty() || facts.is_true("has_library"), why)?;
    let mixes = Diagnostic::from("old and new WAL must not share an archive");
    let can_change = !facts.is_true("has_library") && !instance.restrict_commands;
    require(can_change, diagnostic!("{}; disable archiving until after the upgrade", mixes))?;
    let is_other = plan.archive_command.as_ref().is_some_and(|new| new != command);
    require(is_other, diagnostic!("{}; specify a new archive with --archive-command", mixes))
}

async fn check_replication(
    server: &ManagedServer,
    seen: &Observation,
    plan: &UpgradePlan,
    facts: &Row,
) -> Result<(), PostgresError> {
    let old = &server.instance().installation;
    let keeps_logical = old.major() >= KEEPS_LOGICAL_REPLICATION;
    let why = diagnostic!(
        "subscriptions would silently skip rows after an upgrade from {}; drop the subscriptions \
         first",
        old
    );
    require(keeps_logical || !facts.is_true("has_subscriptions"), why)?;
    if let Some(origin) = facts.text("origin") {
        require(plan.lose_slots, would_be_lost("origin", origin))?;
    }
    let is_primary = seen.role == ServerRole::Primary;
    for slot in user_slots::read(&*server.session().await?).await? {
        let why = would_be_lost("slot", &slot.name);
        require(!is_primary || plan.lose_slots || (slot.logical && keeps_logical), why)?;
    }
    Ok(())
}

async fn create_database(
    new: &PostgresInstance,
    superuser: &str,
    facts: &Row,
) -> Result<(), PostgresError> {
    let mut command = new.command("initdb");
    command.current_dir(pg_upgrade::directory(new)).arg("-D").arg(&new.data);
    // `pg_upgrade` sets the encoding and the locale.
    command.args(["-U", superuser, "--no-sync", "--no-locale", "--auth=reject"]);
    command.args(["--wal-segsize", facts.text("segment_mb").unwrap_or_default()]);
    command.args((!facts.is_true("has_checksums")).then_some("--no-data-checksums"));
    command.args(new.wal_parent.as_deref().map(new_wal_option));
    run(command).await.map(drop)
}

/// An older pgBackRest would reject all WAL from the new version, and the unarchived WAL would fill
/// the disk.
async fn check_pgbackrest(to: u32) -> Result<(), PostgresError> {
    let found = installed_version().await?;
    let minor = if to == 18 { 55 } else { 59 };
    let why = diagnostic!(
        "PostgreSQL {} needs pgBackRest 2.{} or newer; update pgBackRest first",
        to,
        minor
    );
    require(found >= vec![2, minor], why)
}

fn check_disks(old: &PostgresInstance, copies: bool) -> io::Result<()> {
    let data = old.data.display();
    let wal = old.data.join("pg_wal");
    let probe = || tempfile::tempdir_in(super::second(old));
    if old.data.is_symlink()
        || is_mount_point(&old.data)
        || exchange(probe()?.path(), probe()?.path()).is_err()
    {
        return Err(io::Error::other(format!(
            "cannot swap {data} with another directory; it must be a plain, local directory"
        )));
    }
    if is_mount_point(&wal) && !wal.is_symlink() || wal.is_symlink() && old.wal_parent.is_none() {
        return Err(io::Error::other(
            "the upgrade would move the WAL to the data disk; set postgres.wal_dir",
        ));
    }
    let catalogs = bundle::walk(&old.data)?.into_iter().filter(|it| is_catalog(&it.0));
    // The catalogs are stored three times: in the new directory, in the bundle and in the WAL.
    let mut needed = 3 * catalogs.map(|it| it.1.len()).sum::<u64>() + SPARE_BYTES;
    if copies {
        needed += retained::size_of(&old.data.join("base"))?;
    }
    for (directory, needed, free) in
        [(&old.data, needed, old.free_bytes()), (&wal, SPARE_BYTES, old.free_wal_bytes())]
    {
        let directory = directory.display();
        let needed = needed >> 20;
        let free = free >> 20;
        if free < needed {
            return Err(io::Error::other(format!(
                "the upgrade needs {needed} MB in {directory}, but only {free} MB is free; \
                 enlarge the disk"
            )));
        }
    }
    Ok(())
}
