//! The control state as bytes, for the disk and for Raft snapshots. A format number comes first.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::state::ControlState;

/// The format that this version writes, and the newest one that it reads.
pub const FORMAT: u32 = 1;

/// Why bytes cannot be read as a control state.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A later version of `pg_replica` wrote them.
    #[error(
        "the control state has format {found}, and this version of pg_replica reads formats up to \
         {FORMAT}; start the version that wrote it, or a later one"
    )]
    Newer {
        /// Their format number.
        found: u32,
    },
    /// They are not valid JSON, or a field is missing.
    #[error("the control state is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
}

#[derive(Serialize, Deserialize)]
struct WithFormat<T> {
    format: u32,
    state: T,
}

/// Writes a control state.
pub fn encode(state: &ControlState) -> Result<Vec<u8>, SnapshotError> {
    Ok(serde_json::to_vec(&WithFormat { format: FORMAT, state })?)
}

/// Reads a control state. The format is checked first, because a newer format may have fields that
/// this version cannot parse.
pub fn decode(bytes: &[u8]) -> Result<ControlState, SnapshotError> {
    let WithFormat::<Option<IgnoredAny>> { format, .. } = serde_json::from_slice(bytes)?;
    if format > FORMAT {
        return Err(SnapshotError::Newer { found: format });
    }
    Ok(serde_json::from_slice::<WithFormat<_>>(bytes)?.state)
}
