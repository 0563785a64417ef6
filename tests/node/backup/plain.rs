//! Plain pgBackRest, as the reference for our restores.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use harness::{Cluster, LIMIT, eventually, outcome};
use pg_replica_protocol::control::BackupPlan;

use super::Storage;

pub(super) struct PlainPgBackRest<'a> {
    cluster: &'a Cluster,
    config: String,
    stanza: String,
}

impl<'a> PlainPgBackRest<'a> {
    pub(super) fn new(cluster: &'a Cluster, storage: &Storage, stanza: &str) -> Self {
        let settings = storage.settings.iter().map(|(name, it)| (name.to_string(), it.clone()));
        let mut options =
            BackupPlan::read(&BTreeMap::from_iter(settings)).unwrap().unwrap().options;
        options.remove("archive-async");
        options.insert("lock-path".into(), cluster.directory.create("plain"));
        options.insert("log-level-file".into(), "off".into());
        let lines: String = options.iter().map(|(name, it)| format!("{name}={it}\n")).collect();
        let config = cluster.directory.write("plain.conf", &format!("[global]\n{lines}"));
        Self { cluster, config, stanza: stanza.into() }
    }

    fn command(&self, name: &str) -> Command {
        let mut command = self.cluster.as_nodes("pgbackrest");
        command.args(["--config", &self.config, "--stanza", &self.stanza, "--job-retry=0", name]);
        command
    }

    /// Restores with these options, and runs a query in the result.
    pub(super) fn query_restored(&self, options: &[&str], query: &str) -> Result<String, String> {
        let home = self.cluster.directory.path("plain");
        let data = format!("{home}/data");
        let _ = fs::remove_dir_all(&data);
        let mut restore = self.command("restore");
        outcome(restore.args(["--pg1-path", &data]).args(options))?;

        let hba = self.cluster.directory.write("plain.hba", "local all all trust\n");
        let overrides = format!(
            "-k {home} -p 5432 --listen_addresses= --ssl=off --archive_mode=off --hot_standby=off \
             --hba_file={hba} --primary_conninfo= --synchronous_standby_names= \
             --recovery_target_action=promote"
        );
        let log = format!("{home}/log");
        let pg_ctl = |arguments: &[&str]| {
            outcome(&mut self.cluster.tool("pg_ctl", &[&["-D", &data], arguments].concat()))
        };
        pg_ctl(&["start", "--log", &log, "--options", &overrides])?;
        let url = format!("host={home} port=5432 user=postgres dbname=app");
        let rows = eventually(LIMIT, "the recovery ends", || match pg_ctl(&["status"]) {
            Ok(_) => self.cluster.try_psql_at(&url, query).map(Ok),
            Err(_) => Ok(Err("the recovery failed".to_owned())),
        });
        let _ = pg_ctl(&["stop", "--mode=immediate"]);
        rows
    }
}
