//! Tests the `record_history` contract, and event log behavior that requires a real server.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_replica_events::{
    Error, NewEvent, append, events_of, migrate, migration_script, read_events, run_migrations,
};
use pg_replica_node::env::Postgres;
use pg_replica_node::event_log::{RecentHistory, SCRIPTS};
use pg_replica_protocol::control::{ClusterEvent, HistoryEntry};
use pg_replica_protocol::ids::{ClusterId, Epoch, UnixTime};
use pg_replica_protocol::postgres::StartMode;
use serde_json::json;
use tokio_postgres::Client;

use super::cluster::{TestCluster, sync};
use super::real::{RealCluster, run};

/// A history with the entries of these numbers.
pub(crate) fn history(numbers: impl IntoIterator<Item = u64>) -> RecentHistory {
    let mut previous = 0;
    let entry = |number| {
        let before = std::mem::replace(&mut previous, number);
        HistoryEntry {
            epoch: Epoch(1),
            what: format!("entry {number}"),
            number,
            previous: before,
            at: UnixTime(1_800_000_000_000 + number),
            event: ClusterEvent::MemberAdded { member: format!("n{number}") },
        }
    };
    RecentHistory { id: 7, entries: numbers.into_iter().map(entry).collect() }
}

pub(crate) async fn the_event_log_has_every_entry_once(cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    let primary = cluster.server(1);
    primary.record_history(&history(1..=3)).await.unwrap();
    primary.record_history(&history(1..=3)).await.unwrap();
    assert_eq!(cluster.events(1).await, [1, 2, 3]);
    // The control state has dropped the first entries.
    primary.record_history(&history(2..=5)).await.unwrap();
    assert_eq!(cluster.events(1).await, [1, 2, 3, 4, 5]);
}

pub(crate) async fn a_new_primary_completes_the_event_log(cluster: impl TestCluster) {
    cluster.bootstrap_pair().await;
    let on_standby = cluster.server(2).record_history(&history([1])).await;
    assert!(on_standby.unwrap_err().is_transient());
    cluster.server(1).record_history(&history(1..=2)).await.unwrap();
    while cluster.events(2).await != [1, 2] {
        cluster.sleep(Duration::from_millis(20)).await;
    }
    cluster.server(2).detach().await.unwrap();
    // The failover loses this one.
    cluster.server(1).record_history(&history(1..=3)).await.unwrap();
    cluster.promote(2, 2).await;
    cluster.server(2).record_history(&history(1..=4)).await.unwrap();
    assert_eq!(cluster.events(2).await, [1, 2, 3, 4]);
}

/// I11 needs the standbys' confirmation. But a session that waits for it keeps its slot, and then
/// the standby that would confirm finds none.
pub(crate) async fn writes_of_the_event_log_that_are_given_up_keep_no_walsender_slots(
    cluster: impl TestCluster,
) {
    const SLOTS: usize = 30;
    let primary = cluster.server(1);
    primary.initdb(ClusterId(1), Epoch(1)).await.unwrap();
    cluster.change_parameters(1, &[("max_wal_senders", &SLOTS.to_string())]).await;
    cluster.start_primary(1, &StartMode::Primary { epoch: Epoch(1), sync: sync(1, 1, &[2]) }).await;
    cluster.add_standby(2, 1, 1).await;
    let (first, both) = (history([1]), history(1..=2));
    cluster.retry(|| primary.record_history(&first)).await;
    cluster.server(2).detach().await.unwrap();
    for _ in 0..SLOTS {
        let written = cluster.within(Duration::from_millis(200), primary.record_history(&both));
        assert_ne!(written.await, Some(Ok(())), "no standby has the event");
    }
    cluster.follow(2, 1, 1).await;
    cluster.retry(|| primary.record_history(&both)).await;
    assert_eq!(cluster.events(1).await, [1, 2]);
}

fn event(subject: &str) -> NewEvent {
    NewEvent::new(subject, "tested", json!({})).with_new_id()
}

async fn positions(client: &Client) -> Vec<i64> {
    let rows = client.query("select position from replica.events order by position", &[]).await;
    rows.unwrap().iter().map(|row| row.get(0)).collect()
}

/// A primary whose database `postgres` has an event log, and a role that may use it.
async fn with_event_log(cluster: &RealCluster) -> (Client, Client) {
    cluster.bootstrap_with_standbys(&[]).await;
    let mut superuser = cluster.client(1).await.unwrap();
    migrate(&mut superuser).await.unwrap();
    let role = "create role app login; select replica.allow_events('app'); \
                grant create on schema public to app";
    superuser.batch_execute(role).await.unwrap();
    (superuser, cluster.client_as(1, "app").await.unwrap())
}

#[test]
fn nobody_can_change_or_delete_an_event() {
    run(1, false, async |cluster| {
        let (superuser, app) = with_event_log(&cluster).await;
        let none = BTreeMap::new();
        append(&app, &[event("a"), event("b")], &none).await.unwrap();
        let before = positions(&superuser).await;
        let changes = [
            "update replica.events set actor = 'nobody'",
            "delete from replica.events",
            "truncate replica.events cascade",
        ];
        for change in changes {
            for as_replica in ["", "set session_replication_role = replica; "] {
                let why = superuser.batch_execute(&format!("{as_replica}{change}")).await;
                let why = why.unwrap_err().as_db_error().unwrap().message().to_owned();
                assert_eq!(why, "events cannot be changed or deleted", "{as_replica}{change}");
                superuser.batch_execute("reset session_replication_role").await.unwrap();
            }
        }
        const INSERT: &str = "insert into replica.events (position, subject, sequence, id, type, \
             version, happened_at, actor, data) select position + 9, subject, sequence + 9, \
             gen_random_uuid(), type, version, happened_at, actor, data from replica.events";
        let attempts = [
            INSERT,
            "insert into replica.events select * from replica.events \
             on conflict (position) do update set actor = 'nobody'",
            "copy replica.events from '/dev/null'",
            "select * from replica.events for update",
            "alter table replica.events disable trigger all",
            "alter table replica.events owner to app",
            "drop table replica.events cascade",
            "drop schema replica cascade",
            "drop function replica.refuse_change cascade",
            "create or replace function replica.refuse_change() returns trigger language plpgsql \
             as 'begin return null; end'",
            "create rule hide as on insert to replica.events do instead nothing",
            "create trigger other before insert on replica.events for each row \
             execute function replica.refuse_change()",
            "create table public.child () inherits (replica.events)",
            "create table replica.other ()",
            "set session_replication_role = replica",
            "set role postgres",
            "select setval('replica.last_position', 1)",
            "select nextval('replica.last_position')",
            "select replica.allow_events('public')",
            "update replica.migrations set version = 0",
            "select replica.begin_era(9)",
            "select nextval('replica.era_offset')",
        ];
        // This is no error, but has no effect either.
        let _ = app.batch_execute("grant insert on replica.events to app").await;
        for attempt in attempts.into_iter().chain(changes) {
            assert!(app.batch_execute(attempt).await.is_err(), "{attempt}");
        }
        assert_eq!(positions(&superuser).await, before);
        // A function of the role's own comes before PostgreSQL's in its search path, and must not
        // run with the rights of the superuser.
        let trap = "create function public.jsonb_array_length(jsonb) returns integer \
                    language sql as 'select 0'; set search_path = public, pg_catalog";
        app.batch_execute(trap).await.unwrap();
        append(&app, &[event("a")], &none).await.unwrap();
        assert_eq!(positions(&superuser).await.len(), 3);
        let logins = "select count(*) from replica.events where login = 'app'";
        assert_eq!(superuser.query_one(logins, &[]).await.unwrap().get::<_, i64>(0), 3);
    });
}

#[test]
fn a_subscriber_misses_no_event_of_concurrent_transactions() {
    run(1, false, async |cluster| {
        const WRITERS: u64 = 6;
        const TRANSACTIONS: u64 = 60;
        let (superuser, app) = with_event_log(&cluster).await;
        // A long transaction that appends nothing holds nobody back.
        let other = cluster.client(1).await.unwrap();
        other.batch_execute("begin; create table public.busy ()").await.unwrap();
        let mut writers = Vec::new();
        for writer in 0..WRITERS {
            let client = cluster.client_as(1, "app").await.unwrap();
            writers.push(tokio::spawn(async move {
                for number in 0..TRANSACTIONS {
                    client.batch_execute("begin").await.unwrap();
                    for _ in 0..=number % 3 {
                        let subject = format!("writer/{writer}");
                        append(&client, &[event(&subject)], &BTreeMap::new()).await.unwrap();
                    }
                    tokio::time::sleep(Duration::from_millis((number * 7 + writer) % 9)).await;
                    let end = if number % 5 == 0 { "rollback" } else { "commit" };
                    client.batch_execute(end).await.unwrap();
                }
            }));
        }
        let (mut read, mut last) = (Vec::new(), 0);
        while writers.iter().any(|writer| !writer.is_finished()) || last < i64::MAX {
            let done = writers.iter().all(tokio::task::JoinHandle::is_finished);
            let events = read_events(&app, last, 10).await.unwrap();
            if done && events.is_empty() {
                break;
            }
            last = events.last().map_or(last, |event| event.position);
            read.extend(events.into_iter().map(|event| event.position));
        }
        assert_eq!(read, positions(&superuser).await);
        assert!(read.len() > 300, "{}", read.len());
    });
}

/// A new primary answers with the first of these errors until it accepts clients.
#[test]
fn a_rejected_connection_is_tried_again_and_a_wrong_password_is_not() {
    run(1, false, async |cluster| {
        let (_, app) = with_event_log(&cluster).await;
        for (name, is_transient) in
            [("invalid_authorization_specification", true), ("invalid_password", false)]
        {
            let raise = format!("do $$ begin raise {name}; end $$");
            let error = Error::from(app.batch_execute(&raise).await.unwrap_err());
            assert_eq!(error.is_transient(), is_transient, "{error}");
        }
    });
}

#[test]
fn an_event_is_appended_once_and_only_if_nobody_else_was_faster() {
    run(1, false, async |cluster| {
        let (_, app) = with_event_log(&cluster).await;
        let (first, none) = (event("a"), BTreeMap::new());
        let position = append(&app, &[first.clone(), event("b")], &none).await.unwrap();
        let expected = |count| BTreeMap::from([("a".to_owned(), count)]);
        let late = append(&app, &[event("a")], &expected(0)).await.unwrap_err();
        assert!(matches!(late, Error::Conflict(_)) && late.is_transient(), "{late}");
        assert_eq!(late.to_string(), "a has 1 events, but 0 were expected");
        append(&app, &[event("a")], &expected(1)).await.unwrap();
        // A repetition is recognized although the subject has changed since.
        let again = append(&app, std::slice::from_ref(&first), &expected(0)).await.unwrap();
        assert!(again < position);
        let other = NewEvent { kind: "other".into(), ..first };
        let why = append(&app, &[other], &none).await.unwrap_err().to_string();
        assert!(why.contains("belongs to another event"), "{why}");
        let sequences: Vec<i64> =
            events_of(&app, &["a".into()]).await.unwrap().iter().map(|e| e.sequence).collect();
        assert_eq!(sequences, [1, 2]);
    });
}

#[test]
fn a_position_that_a_failover_has_lost_is_not_used_again() {
    run(2, false, async |cluster| {
        let (superuser, app) = with_event_log(&cluster).await;
        let none = BTreeMap::new();
        append(&app, &[event("a")], &none).await.unwrap();
        let standby = cluster.server(2);
        standby.base_backup(&[cluster.upstream(1, 1)]).await.unwrap();
        cluster.start_detached(2).await;
        let lost = append(&app, &[event("a"), event("a")], &none).await.unwrap();
        cluster.promote(2, 2).await;
        let app = cluster.client_as(2, "app").await.unwrap();
        let position = append(&app, &[event("a")], &none).await.unwrap();
        assert!(position > lost, "{position} was not after {lost}");
        drop(superuser);
    });
}

#[test]
fn the_log_is_updated_while_older_programs_use_it() {
    run(1, false, async |cluster| {
        let (mut superuser, mut app) = with_event_log(&cluster).await;
        // A later version of the same component has run here.
        let later = "insert into replica.migrations values ('events', 99)";
        superuser.batch_execute(later).await.unwrap();
        migrate(&mut superuser).await.unwrap();
        append(&app, &[event("a")], &BTreeMap::new()).await.unwrap();
        migrate(&mut app).await.unwrap();
        let script = migration_script("pg_replica", &SCRIPTS);
        let why = run_migrations(&mut app, &script).await.unwrap_err().to_string();
        assert_eq!(why, "only a superuser can create or update the event log");
        superuser.batch_execute("drop schema replica cascade").await.unwrap();
        let why = append(&app, &[event("a")], &BTreeMap::new()).await.unwrap_err().to_string();
        assert!(why.contains("as a superuser to create or update the event log"), "{why}");
    });
}
