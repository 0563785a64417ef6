//! The warning of commands that empty unlogged tables, which every promotion does.

use pg_replica_node::api::{Status, bytes_text};

use crate::screen::print_error;

/// Warns if the primary has unlogged tables that are not empty. The warning is separate from the
/// confirmation prompt, so that it also appears in the log of a script that passes `--yes`.
pub(crate) fn warn_of_unlogged_tables(status: &Status, operation: &str) {
    for member in &status.members {
        // A former primary that is down keeps its last report, which is stale after a failover.
        let is_replaced = status.primary.as_ref().is_some_and(|primary| *primary != member.member);
        if let Some(bytes) = member.details.unlogged_bytes
            && !is_replaced
        {
            print_error(&format!(
                "WARNING: {operation} will empty all unlogged tables ({} on {}).",
                bytes_text(bytes),
                member.member
            ));
        }
    }
}
