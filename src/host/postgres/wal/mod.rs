//! Reads WAL and timeline information directly from a data directory, without a running server.

pub(super) mod archive;
pub(super) mod control_file;
pub(super) mod timeline_epochs;
pub(super) mod timeline_history;
pub(super) mod waldump;

use pg_replica_protocol::ids::Lsn;

/// Parses an LSN as PostgreSQL prints it: `16/B374D848`.
pub(super) fn parse_lsn(text: &str) -> Option<Lsn> {
    let (high, low) = text.trim().split_once('/')?;
    let high = u64::from(u32::from_str_radix(high, 16).ok()?);
    let low = u64::from(u32::from_str_radix(low, 16).ok()?);
    Some(Lsn(high << 32 | low))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_lsn_is_parsed_as_postgresql_prints_it() {
        assert_eq!(parse_lsn("16/B374D848"), Some(Lsn(0x16_B374_D848)));
        assert_eq!(parse_lsn("0/0"), Some(Lsn(0)));
        assert_eq!(parse_lsn("0"), None);
    }
}
