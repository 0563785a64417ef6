//! Warns the operator that a promotion will empty all unlogged tables.

use pg_replica_node::api::{Status, bytes_text};

use crate::screen::print_error;

/// Warns if any unlogged table on the primary contains data. The warning is separate from the
/// confirmation prompt, so it is printed even with `--yes`.
pub(crate) fn warn_of_unlogged_tables(status: &Status, operation: &str) {
    for member in &status.members {
        // Ignore a former primary, whose last report may date from before the failover.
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
