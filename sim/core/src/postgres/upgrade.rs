//! The steps of a major upgrade. The model has no version numbers, so it can be upgraded any number
//! of times. Upgrading a standby does not change the contents of its table files.

use std::time::Duration;

use pg_replica_protocol::ids::{ClusterId, Lsn, SystemId};
use pg_replica_protocol::postgres::{PostgresError, Upstream};

use super::durable::Upgraded;
use super::server::Core;
use super::tools::Tool;
use crate::record::facts::Fact;

/// The new WAL begins in the next segment.
const SEGMENT_BYTES: u64 = 16 << 20;

pub(super) async fn convert(core: &Core, cluster: ClusterId) -> Result<(), PostgresError> {
    let mut tool = Tool::begin(core)?;
    let half = || core.draw_time(Duration::from_secs(1), Duration::from_secs(4));
    // `pg_upgrade` starts the old server, which writes WAL that no standby has.
    let from = tool.with_directory(|old| {
        let from = (old.system_id, old.position());
        (old.is_converting, old.clean) = (true, false);
        old.append(from.1.epoch, None, 120);
        old.flush_to(old.written());
        Ok(from)
    })?;
    tool.wait(half()).await?;
    core.state().directory.iter_mut().for_each(|old| old.clean = true);
    tool.wait(half()).await?;
    require_space(core)?;
    let first_lsn = Lsn(from.1.flush_lsn.0 + SEGMENT_BYTES);
    let (new, how) =
        (SystemId(core.stream.next_u64()), Upgraded { from, first_lsn, has_bundle: true });
    core.state().directory.iter_mut().for_each(|old| old.upgrade(new, Some(cluster), how));
    Ok(())
}

pub(super) async fn relink(
    core: &Core,
    source: &Upstream,
    new: SystemId,
) -> Result<(), PostgresError> {
    let mut tool = Tool::begin(core)?;
    let source = tool.copy_source(source, false).await?;
    tool.wait(core.draw_time(Duration::from_millis(500), Duration::from_secs(3))).await?;
    require_space(core)?;
    tool.with_directory(|old| {
        let how = source.upgraded.filter(|it| it.has_bundle && source.system_id == new);
        let how = how.ok_or("that member no longer has them")?;
        let fits = how.from == (old.system_id, old.position()) && old.clean;
        if !fits && core.rules.relink_only_with_checkpoint() {
            return Err("this standby has not stopped at the last checkpoint".into());
        }
        old.upgrade(new, source.created_by, how);
        Ok(())
    })
}

pub(super) fn keep_old(core: &Core) {
    let state = &mut *core.state();
    let Some(used) = &mut state.directory else { return };
    if let Some(old) = used.old_version.take() {
        assert!(state.running.is_none(), "the directory of a running server is exchanged");
        let new = std::mem::replace(used, *old);
        if new.upgraded.is_some_and(|it| new.written() > it.first_lsn) {
            // I7: the new version has written to the shared files, which ruins all old tables.
            let (lost, span) = (new.flushed_rows().collect(), (Lsn(0), new.written()));
            core.report(Fact::DirectoryReplaced { server: core.node, lost, span, retained: false });
        }
    }
    used.is_converting = false;
}

pub(super) fn require_space(core: &Core) -> Result<(), PostgresError> {
    let is_full = core.state().flaws.has_full_disk();
    if is_full { Err(PostgresError::Transient("no space left on device".into())) } else { Ok(()) }
}
