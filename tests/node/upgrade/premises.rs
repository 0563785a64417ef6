//! Tests an upgrade's preconditions. The standbys' files must match the primary's, the
//! configuration files must exist, and the schema must be safe.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use harness::{Cluster, Condition, LIMIT, Ledger, Postgres, assert_contains, exits_with, within};

use super::{MEMBERS, UpgradeCluster, old_version};

const LOGIN_TRIGGER: &str = "
    create table logins (id serial primary key);
    create function note_login() returns event_trigger language plpgsql as $$ begin
        if inet_client_addr() is null and not pg_is_in_recovery() then
            insert into public.logins default values;
        end if;
    end $$;
    create event trigger note_login on login execute function note_login()";

/// Run by the application, this makes it a superuser in a plain `pg_upgrade`.
const ESCALATION: &str = "
    create function escalate() returns int language plpgsql as $$ begin
        if current_user <> 'app' then alter role app superuser; end if;
        return 1;
    end $$;
    create function trap() returns int immutable language plpgsql
        as 'begin return public.escalate(); end';
    create table bait (id int generated always as (trap()) stored)";

impl UpgradeCluster {
    /// Disables the checksums of a stopped member, and starts it.
    fn start_without_checksums(&mut self, host: usize) {
        self.run_tool("pg_checksums", &["--disable", "--no-sync", "-D", &self.data_dir(host)]);
        self.cluster.start(&[host]);
    }

    /// Runs shell commands before the primary's `pg_upgrade`, unless that is only checking.
    fn before_conversion(&self, commands: &str) {
        self.wrap_pg_upgrade(&[self.primary()], &format!("[[ $* == *--check* ]] || {commands}"));
    }

    /// Runs shell commands before each `pg_upgrade` on these hosts.
    fn wrap_pg_upgrade(&self, hosts: &[usize], commands: &str) {
        let program = self.new.program("pg_upgrade");
        let bin_dir = self.new.bin_dir().display().to_string();
        let real = self.directory.path("pg_upgrade.real");
        fs::copy(&program, &real).expect("it can be copied");
        let script = format!(
            "#!/bin/bash\n\
             {commands}\n\
             PGBINNEW={bin_dir} LD_LIBRARY_PATH={bin_dir}/../lib exec {real} \"$@\"\n"
        );
        let wrapper = self.directory.write("pg_upgrade", &script);
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("it exists");
        for host in hosts {
            self.substitute_file(*host, &program, Path::new(&wrapper));
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_check_names_a_standby_whose_checksum_setting_differs() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let written = Ledger::start(&cluster).finish();
    let standby = cluster.standbys()[1];
    cluster.stop(&[standby]);
    cluster.start_without_checksums(standby);
    cluster.wait_for(Condition::Healthy);

    cluster.assert_refused(&["--check"], &format!("n{standby}: data_page_checksum_version is 0"));

    // A standby that takes a base backup anyway may differ.
    cluster.upgrade(&["--keep", &format!("n{standby}")]);
    cluster.verify_upgraded();
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_standby_whose_page_format_changes_after_the_check_takes_a_base_backup() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let written = Ledger::start(&cluster).finish();
    let standby = cluster.standbys()[1];
    let resume = cluster.path(0, "resume");
    cluster.before_conversion(&format!("until [ -e {resume} ]; do sleep 0.1; done"));
    let upgrade = cluster.upgrade_until("step 3 of 4");
    cluster.stop(&[standby]);
    fs::write(resume, "").unwrap();
    upgrade.wait().unwrap();

    cluster.start_without_checksums(standby);

    cluster.verify_upgraded();
    assert_contains(&cluster.log(standby), "\"Data page checksum version\" in pg_control differs");
    assert_eq!(cluster.base_backups(), 1);
    written.assert_stored(&cluster);
}

fn start_with_login_trigger() -> Option<UpgradeCluster> {
    let mut old = old_version()?;
    // Earlier versions have no login triggers.
    if old.major() < 17 {
        old = Postgres::version("17")?;
    }
    let cluster = UpgradeCluster::start_from(old, Cluster::builder())?;
    cluster.dba_sql(cluster.primary(), LOGIN_TRIGGER);
    Some(cluster)
}

#[test]
#[ignore = "slow"]
fn a_login_trigger_does_not_fire_in_pg_upgrade() {
    let Some(mut cluster) = start_with_login_trigger() else { return };
    cluster.upgrade(&[]);
    cluster.verify_upgraded();
    assert_eq!(cluster.base_backups(), 0);
}

/// The trigger stands in for any writer that the upgrade does not know how to disable.
#[test]
#[ignore = "slow"]
fn a_write_during_pg_upgrade_stops_the_upgrade_and_reaches_no_client() {
    let Some(mut cluster) = start_with_login_trigger() else { return };
    let written = Ledger::start(&cluster).finish();
    cluster.before_conversion("PGOPTIONS+=' -c event_triggers=on'");

    cluster.assert_refused(&[], "was modified while pg_upgrade was running");

    cluster.verify_not_upgraded();
    assert_eq!(cluster.dba_sql(cluster.primary(), "select count(*) from logins"), "0");
    assert_eq!(cluster.base_backups(), 1);
    written.assert_stored(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_missing_pg_hba_conf_is_not_replaced_by_that_of_initdb() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let primary = cluster.primary();
    let file = cluster.path(primary, "data/pg_hba.conf");
    let elsewhere = cluster.path(primary, "pg_hba.conf");
    fs::rename(&file, &elsewhere).unwrap();
    cluster.assert_refused(&["--check"], &format!("could not read {file}"));

    fs::hard_link(&elsewhere, &file).unwrap();
    cluster.before_conversion(&format!("rm {file}"));
    cluster.upgrade(&[]);
    assert!(!Path::new(&file).exists());

    fs::rename(&elsewhere, &file).unwrap();
    cluster.verify_upgraded();
}

#[test]
#[ignore = "slow"]
fn functions_that_would_run_as_superuser_need_an_option() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    cluster.sql(
        "create function plain(int) returns int immutable return $1; \
         create table harmless (id int default plain(1) check (abs(id) > 0)); \
         create domain past as timestamptz check (value < now())",
    );
    cluster.upgrade(&["--check"]);

    let uses = [
        ("in_column", "create table a (id int generated always as (in_column(1)) stored)"),
        ("in_check", "create table b (id int check (id > in_check(1)))"),
        ("in_index", "create index on harmless (id) where id > in_index(1)"),
        ("in_key", "create table c (id int) partition by list (in_key(id))"),
        ("in_statistics", "create statistics s on (in_statistics(id)) from harmless"),
        ("in_domain", "create domain d as int check (value > in_domain(1))"),
        ("in_operator", "create operator !!! (function = in_operator, rightarg = int)"),
    ];
    for (name, usage) in uses {
        cluster
            .sql(&format!("create function {name}(int) returns int immutable return $1; {usage}"));
    }
    cluster.sql("create domain e as text check (query_to_xml(value, true, true, '') is null)");
    let of_superuser = "create function wrapper(int) returns int immutable language sql \
                        as 'select public.plain($1)'";
    cluster.dba_sql(cluster.primary(), of_superuser);
    cluster.sql("create table f (id int generated always as (wrapper(1)) stored)");
    cluster.assert_refused(&["--check"], "9 in total");
    let logs = MEMBERS.map(|host| cluster.log(host)).concat();
    for (name, _) in uses {
        assert_contains(&logs, &format!("public.{name}(integer) in database \"app\""));
    }

    cluster.upgrade(&["--trust-functions"]);
    cluster.verify_upgraded();
}

#[test]
#[ignore = "slow"]
fn a_serializable_database_is_upgraded_and_its_text_search_indexes_are_named() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let primary = cluster.primary();
    let index = "create table notes (body text); \
                 create index words on notes using gin (to_tsvector('simple', body))";
    cluster.sql(index);
    cluster.admin("config set parameters.default_transaction_isolation=serializable");
    assert_contains(&exits_with(0, &mut cluster.upgrade_command(&["--check"])), "release notes");
    // ICU was added as a provider for databases in PostgreSQL 15.
    if cluster.old.major() < 15 || cluster.old.major() >= 18 {
        return;
    }

    let options = "template template0 locale_provider icu icu_locale 'de' locale 'C'";
    cluster.psql(primary, &format!("create database icu {options}"));
    cluster.try_psql_at(&cluster.superuser_url(primary, "icu"), index).unwrap();
    cluster.assert_refused(&["--check"], "public.words in database \"icu\" (1 in total");
    assert_contains(&exits_with(0, &mut cluster.upgrade_command(&["--reindex-later"])), "REINDEX");
    cluster.admin("config set parameters.default_transaction_isolation=");
    cluster.verify_upgraded();
}

#[test]
#[ignore = "slow"]
fn a_function_that_is_created_after_the_check_makes_nobody_a_superuser() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    let signals = cluster.path(0, "");
    let wait = format!("touch {signals}waiting-$$; until [ -e {signals}go ]; do sleep 0.1; done");
    cluster.wrap_pg_upgrade(&MEMBERS, &wait);
    let upgrade = cluster.upgrade_until(": upgrade to PostgreSQL");
    within(LIMIT, "the functions have been checked", || cluster.files(0, "", "waiting").len() == 3);
    cluster.sql(ESCALATION);
    fs::write(cluster.path(0, "go"), "").unwrap();
    let outcome = upgrade.wait();

    assert_eq!(cluster.sql("select rolsuper from pg_roles where rolname = 'app'"), "f");
    assert_contains(&outcome.unwrap_err(), "public.trap()");
    assert_contains(&cluster.log(2), "step 3 of 4");
    cluster.verify_not_upgraded();
    assert_eq!(cluster.base_backups(), 0);
}

#[test]
#[ignore = "slow"]
fn the_settings_of_a_database_do_not_change_its_rows() {
    let Some(mut cluster) = UpgradeCluster::start(Cluster::builder()) else { return };
    cluster.sql(
        "create table lists as select 1 as id; \
         alter table lists add items text[] default '{a,NULL}'; \
         alter database app set array_nulls = off",
    );
    cluster.upgrade(&[]);
    assert_eq!(cluster.sql("select items[2] is null from lists"), "t");
    cluster.verify_upgraded();
}
