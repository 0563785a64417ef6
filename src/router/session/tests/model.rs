//! A minimal model of PostgreSQL with the extension loaded. It supports `begin`, `commit`,
//! `rollback`, `insert N`, `select ROWS`, `set VALUE`, `show`, `listen` and the router's commands.

use std::collections::BTreeMap;

use crate::message::{self, Message, Problem, client, server};
use crate::session::Greeting;

/// The durable state, which survives a crash.
#[derive(Default)]
pub(super) struct Database {
    pub(super) rows: Vec<u64>,
    /// Commit markers, as (session key, request number, kind of commit).
    markers: Vec<(u64, u64, &'static str)>,
    /// A setting with this value cannot be restored.
    pub(super) forbidden: Option<String>,
}

#[derive(Clone, Default)]
struct Transaction {
    rows: Vec<u64>,
    setting: Option<String>,
    is_block: bool,
    has_failed: bool,
    is_lost: bool,
}

/// One session on one server.
#[derive(Default)]
pub(super) struct Backend {
    pub(super) output: Vec<u8>,
    key: u64,
    request: u64,
    has_statement: bool,
    skips_to_sync: bool,
    transaction: Transaction,
    setting: String,
    reported: String,
    pub(super) listens: bool,
    statements: BTreeMap<Vec<u8>, String>,
    portal: Option<String>,
}

impl Backend {
    pub(super) fn log_in(start: u64, key: u64) -> (Self, Greeting) {
        let mut greeting = Greeting::for_test(start);
        greeting.state.key = key;
        (Self { key, request: 1, ..Self::default() }, greeting)
    }

    pub(super) fn take(&mut self, database: &mut Database, message: Message<'_>) {
        let text = |index| String::from_utf8_lossy(message.text(index)).into_owned();
        let done = match message.kind() {
            client::SYNC => {
                self.skips_to_sync = false;
                return self.end_request(database);
            }
            _ if self.skips_to_sync => return,
            client::QUERY => {
                self.statements.remove(&b""[..]);
                let done = text(0).split("; ").try_for_each(|it| self.run(database, it));
                done.unwrap_or_else(|code| self.fail(code));
                return self.end_request(database);
            }
            client::PARSE if text(1).starts_with("pg_replica") => Err("42601"),
            client::PARSE
                if !text(0).is_empty() && self.statements.contains_key(message.text(0)) =>
            {
                Err("42P05")
            }
            client::PARSE => {
                self.statements.insert(message.text(0).to_vec(), restored(&text(1)));
                self.put(server::PARSE_COMPLETE, "")
            }
            client::BIND => {
                self.portal = self.statements.get(message.text(1)).cloned();
                if self.portal.is_some() {
                    self.put(server::BIND_COMPLETE, "")
                } else {
                    Err("26000")
                }
            }
            client::EXECUTE => {
                self.portal.take().ok_or("34000").and_then(|it| self.run(database, &it))
            }
            client::CLOSE => {
                self.statements.remove(&message.text(0)[1..]);
                self.put(server::CLOSE_COMPLETE, "")
            }
            _ => Ok(()),
        };
        if let Err(code) = done {
            self.fail(code);
            self.skips_to_sync = true;
        }
    }

    #[allow(clippy::unnecessary_wraps, reason = "most statements end with it")]
    fn put(&mut self, kind: u8, body: &str) -> Result<(), &'static str> {
        message::put(&mut self.output, kind, &[body.as_bytes()]);
        Ok(())
    }

    fn report(&mut self, name: &str, value: &str) {
        let _ = self.put(server::PARAMETER, &format!("pg_replica.{name}\0{value}\0"));
    }

    fn fail(&mut self, code: &'static str) {
        Problem::new(code, "of the server").put(&mut self.output, "ERROR");
        let is_block = self.transaction.is_block;
        self.transaction = Transaction { is_block, has_failed: is_block, ..Transaction::default() };
    }

    fn run(&mut self, database: &mut Database, statement: &str) -> Result<(), &'static str> {
        let is_first = !std::mem::replace(&mut self.has_statement, true);
        let words: Vec<&str> = statement.split([' ', '\'']).filter(|it| !it.is_empty()).collect();
        let mut tag = words[0].to_uppercase();
        match words[..] {
            ["commit"] if !self.transaction.has_failed => {
                self.commit(database, is_first && self.transaction.is_block)?;
            }
            ["commit" | "rollback"] => {
                self.transaction = Transaction::default();
                tag = "ROLLBACK".into();
            }
            _ if self.transaction.has_failed => return Err("25P02"),
            _ if self.transaction.is_lost => return Err("40001"),
            ["begin"] => self.transaction.is_block = true,
            ["insert", row] => self.transaction.rows.push(row.parse().unwrap()),
            ["select", rows] => {
                for _ in 0..rows.parse().unwrap() {
                    self.put(b'D', &"x".repeat(9_000))?;
                }
            }
            ["show"] => {
                let value = self.transaction.setting.clone().unwrap_or(self.setting.clone());
                self.put(b'D', &value)?;
            }
            ["listen"] => self.listens = true,
            ["set", "pg_replica.lost_transaction", ..] => self.transaction.is_lost = true,
            ["set", "pg_replica.restore_settings", "="]
            | [_, "pg_replica.empty_transaction", ..] => {}
            ["set", "pg_replica.restore_settings", "=", value] | ["set", value] => {
                let is_ignored = words.len() > 2 && database.forbidden.as_deref() == Some(value);
                self.transaction.setting = (!is_ignored).then(|| value.into());
            }
            ["set", "pg_replica.find_commit", "=", key, request, _] => {
                let [key, request] = [key, request].map(|it| u64::from_str_radix(it, 16).unwrap());
                let is_its = |marker: &&(u64, u64, _)| marker.0 == key && marker.1 >= request;
                let found: Vec<_> = database.markers.iter().filter(is_its).map(|it| it.2).collect();
                let answer =
                    ["state", "result", "commit"].into_iter().find(|it| found.contains(it));
                self.report("committed", answer.unwrap_or("nothing"));
            }
            _ => panic!("the model does not know {statement:?}"),
        }
        self.put(server::COMMAND_COMPLETE, &format!("{tag}\0"))
    }

    fn commit(&mut self, database: &mut Database, is_first: bool) -> Result<(), &'static str> {
        let Transaction { rows, setting, is_lost, .. } = std::mem::take(&mut self.transaction);
        if is_lost {
            return Err("40001");
        }
        self.setting = setting.unwrap_or(self.setting.clone());
        if !rows.is_empty() {
            let committed = match (self.setting != self.reported || self.listens, is_first) {
                (true, _) => "state",
                (false, true) => "commit",
                (false, false) => "result",
            };
            database.markers.push((self.key, self.request, committed));
            database.rows.extend(rows);
        }
        Ok(())
    }

    fn end_request(&mut self, database: &mut Database) {
        let status = match self.transaction {
            Transaction { is_block: false, .. } => "I",
            Transaction { has_failed: true, .. } => "E",
            Transaction { .. } => "T",
        };
        if status == "I" {
            self.commit(database, false).unwrap();
            self.reported = self.setting.clone();
            self.report("settings", &self.reported.clone());
        }
        let is_unreported = self.setting != self.reported;
        self.report("pinned", if self.listens || is_unreported { "has state" } else { "" });
        self.request += 1;
        self.has_statement = false;
        let _ = self.put(server::READY, status);
    }
}

/// Extracts the SQL from a `Parse` message's text, decoding it if the router is restoring a
/// statement.
fn restored(text: &str) -> String {
    let Some(hex) = text.strip_prefix("-- pg_replica restores ") else { return text.into() };
    let byte = |at| char::from(u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
    (0..hex.len()).step_by(2).map(byte).collect()
}
