//! **R11 transactions are isolated.** Clients of routers see nothing that a single server could not
//! have shown them, and are told the true outcome of each transaction. `transactions::check` looks
//! for the anomalies.
//!
//! `async` mode does not promise this, and serves to show that the rule can fail.

use crate::explore::record::Record;

pub(super) fn check(record: &Record) -> Option<String> {
    // The operator has given up commits, and R3 decides whether that should have been necessary.
    if record.commands.iter().any(|it| it.contains("--accept-data-loss")) {
        return None;
    }
    record.transactions.as_ref()?.check().err().map(|anomaly| anomaly.to_string())
}
