//! What must hold after any interruption, and after any procedure that follows it:
//!
//! 1. Every row is still in the data directory, or has been retained.
//! 2. A directory that the node calls usable starts, and holds one of the expected sets of rows.
//! 3. A procedure that reports success leaves a usable directory with exactly its rows.
//! 4. Only a procedure that works in place may leave the directory unusable.
//! 5. A directory that `pg_rewind` has left unfinished counts as damaged.
//! 6. Nothing that is left over blocks the next procedure, or stays behind after it.

use harness::{LIMIT, holds_within};

use crate::node::{Operation, Seen};
use crate::procedure::{Case, Procedure, Start};
use crate::world::{COPIED_FIRST, SOURCE_EPOCH, SUBJECT, World, names_in};

const ARCHIVED: &str = "archived";
const OF_SOURCE: &str = "archived later streamed";
const NO_TABLES: &str = "no tables";

/// Prints the rows, provided that both tables have the same.
const ROWS: &str = "select string_agg(name, ' ' order by name) \
    from (select plain.name from plain full join spaced using (name) \
          where 1 / (plain.name is not null and spaced.name is not null)::int = 1) as both_tables";

impl Start {
    fn rows(self) -> Option<&'static str> {
        match self {
            Self::Empty | Self::Broken | Self::CopiedBackup => None,
            Self::Standby => Some("archived streamed"),
            Self::Diverged | Self::Checked | Self::Converted => Some("archived diverged streamed"),
            Self::Foreign => Some("foreign"),
            Self::BeforeRelink => Some(OF_SOURCE),
        }
    }

    /// The row that exists nowhere else.
    fn own_row(self) -> Option<&'static str> {
        match self {
            Self::Diverged | Self::Broken | Self::Checked | Self::Converted => Some("diverged"),
            Self::Foreign => Some("foreign"),
            Self::Empty | Self::Standby | Self::CopiedBackup | Self::BeforeRelink => None,
        }
    }
}

impl Procedure {
    /// The rows afterward, or `None` if the procedure does not change them.
    fn rows(self) -> Option<&'static str> {
        match self {
            Self::Initdb => Some(NO_TABLES),
            Self::BaseBackup | Self::Rewind | Self::RestoreStandby => Some(OF_SOURCE),
            Self::Restore | Self::RestoreInPlace => Some(ARCHIVED),
            Self::Adopt
            | Self::Promote
            | Self::Convert
            | Self::Relink
            | Self::KeepOld
            | Self::KeepNew => None,
        }
    }

    fn works_in_place(self) -> bool {
        matches!(self, Self::Rewind | Self::RestoreInPlace | Self::Convert | Self::KeepOld)
    }

    /// Whether it has no reason to fail after `first` has left the directory as `seen`.
    fn must_succeed(self, first: Self, seen: &Seen) -> bool {
        let is_repeated = self == first;
        match self {
            Self::BaseBackup | Self::Restore | Self::RestoreStandby => true,
            Self::Initdb => seen.system_id.is_none(),
            Self::Rewind => is_repeated && !seen.is_damaged && seen.is_complete,
            Self::RestoreInPlace => is_repeated && !seen.is_adopted,
            Self::Adopt => is_repeated || (first == Self::Restore && seen.system_id.is_some()),
            // The node does not relink a directory that has the new version already.
            Self::Relink => false,
            Self::Promote | Self::Convert | Self::KeepOld | Self::KeepNew => true,
        }
    }
}

/// Runs the next procedure as the node or the operator would, and checks the result.
pub(crate) fn after_next(world: &mut World, case: &Case, next: Procedure) -> Result<(), String> {
    let seen = world.observe(SUBJECT)?;
    let mut case = *case;
    match next {
        Procedure::Promote => {
            drop(world.operate(SUBJECT, &[Operation::Kill, Operation::StartDetached])?)
        }
        Procedure::BaseBackup | Procedure::Rewind => {
            drop(world.operate(SUBJECT, &[Operation::Kill])?)
        }
        Procedure::Restore | Procedure::RestoreStandby => {
            let resumes = next == Procedure::Restore && case.procedure == next;
            if !names_in(world.data().as_ref()).is_empty() && !resumes {
                make_way_for_restore(world)?;
                case.start = Start::Empty;
            }
        }
        Procedure::Initdb
        | Procedure::RestoreInPlace
        | Procedure::Adopt
        | Procedure::Convert
        | Procedure::Relink
        | Procedure::KeepOld
        | Procedure::KeepNew => {}
    }

    if let Err(why) = world.run(next) {
        if next.must_succeed(case.procedure, &seen) {
            return Err(format!("it failed: {}", last_lines(&why)));
        }
        return directory(world, &case, &[next], None);
    }
    directory(world, &case, &[next], Some(next))?;
    check_leftovers(world, next)
}

/// The operator moves the database away as the restore demands, but knows of nothing else.
fn make_way_for_restore(world: &mut World) -> Result<(), String> {
    world.cluster.kill(SUBJECT);
    let script = r#"mv "$1/disk/data" "$1/disk/aside" && mkdir /mnt/aside &&
        find /mnt/space -mindepth 1 -maxdepth 1 -exec mv {} /mnt/aside \;"#;
    world.shell(script).map(drop)
}

/// `later` lists the procedures that ran after the interrupted one. `succeeded` is the last
/// procedure, if it has reported success.
pub(crate) fn directory(
    world: &mut World,
    case: &Case,
    later: &[Procedure],
    succeeded: Option<Procedure>,
) -> Result<(), String> {
    world.cluster.kill(SUBJECT);
    case.start.own_row().map_or(Ok(()), |row| check_is_kept(world, row))?;
    let procedures = [&[case.procedure], later].concat();
    let seen = world.observe(SUBJECT)?;
    let is_changed = names_in(world.data().as_ref()).contains(&COPIED_FIRST.into());
    if case.start == Start::Diverged && is_changed && !seen.is_usable && !seen.is_damaged {
        return Err(format!("pg_rewind has changed files, but would be run again: {seen:?}"));
    }
    if !seen.is_usable || !seen.is_managed {
        let may_be_unusable = if seen.system_id.is_none() {
            case.start == Start::Empty
        } else {
            // A database is not managed until its adoption has finished.
            seen.is_usable
                || case.start == Start::Broken
                || procedures.iter().any(|procedure| procedure.works_in_place())
        };
        let is_allowed = may_be_unusable && succeeded.is_none();
        return if is_allowed {
            Ok(())
        } else {
            Err(format!("the directory is unusable: {seen:?}"))
        };
    }

    let expected = match succeeded.and_then(Procedure::rows) {
        Some(rows) => vec![rows],
        None => procedures.iter().filter_map(|it| it.rows()).chain(case.start.rows()).collect(),
    };
    // A rewind has nothing to do if the standby can simply follow.
    let follows = !seen.is_complete || succeeded == Some(Procedure::Rewind);
    let start =
        if follows { Operation::StartFollowing(SOURCE_EPOCH) } else { Operation::StartDetached };
    world.operate(SUBJECT, &[start]).map_err(|why| format!("it does not start: {why}"))?;
    let mut rows = String::new();
    let is_expected = holds_within(LIMIT, || {
        rows = read_rows(world);
        expected.contains(&&*rows) || !follows
    });
    if is_expected && expected.contains(&&*rows) {
        Ok(())
    } else {
        Err(format!("it holds `{rows}`, but one of {expected:?} was expected"))
    }
}

fn read_rows(world: &World) -> String {
    match world.cluster.try_psql(SUBJECT, ROWS) {
        Err(why) if why.contains("relation \"plain\" does not exist") => NO_TABLES.into(),
        Ok(text) | Err(text) => text,
    }
}

/// I7: one directory has the row in both tables, or a rewind has saved its WAL.
fn check_is_kept(world: &mut World, row: &str) -> Result<(), String> {
    let script = format!(
        r#"has() {{ grep --dereference-recursive --quiet {row} "$@" 2>/dev/null; }}
        for data in "$1"/disk/data "$1"/disk/data.data-retained-*; do
            has "$data/pg_tblspc" && has "$data"/base/*/[0-9][0-9][0-9][0-9][0-9] && exit
        done
        has "$1"/state/home/retained/data.wal-retained-*"#
    );
    world.shell(&script).map(drop).map_err(|_| format!("the row `{row}` is lost"))
}

fn check_leftovers(world: &World, procedure: Procedure) -> Result<(), String> {
    use Procedure::{BaseBackup, Initdb, Restore, RestoreStandby};
    if !matches!(procedure, BaseBackup | Initdb | Restore | RestoreStandby) {
        return Ok(());
    }
    let list = |directory: &str| names_in(world.cluster.path(SUBJECT, directory).as_ref());
    let directories = list("disk");
    let databases = directories.iter().filter(|name| !name.contains(".state")).count();
    let wal = list("mnt/wal");
    let tablespaces = list("mnt/space").into_iter().filter(|name| name.starts_with("copy-"));
    let is_clean = !directories.contains(&"data.staged".into())
        && wal.len() <= databases
        && tablespaces.count() < databases;
    if is_clean { Ok(()) } else { Err(format!("something is left: {directories:?}, {wal:?}")) }
}

fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(4)..].join(" / ")
}
