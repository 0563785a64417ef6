//! The procedures that change a data directory, and the hosts that they start from.

/// What is on the host before a procedure begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Start {
    Empty,
    /// A standby that can follow the source.
    Standby,
    /// A crashed primary, with a row that the source lacks.
    Diverged,
    /// The same after a rewind that stopped halfway.
    Broken,
    /// A database that no cluster has managed.
    Foreign,
    /// A backup that pgBackRest has copied into the data directory.
    CopiedBackup,
    /// A primary that has passed the check for a major upgrade, and has shut down.
    Checked,
    /// The same after `pg_upgrade`.
    Converted,
    /// A standby of a source that has been upgraded.
    BeforeRelink,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Procedure {
    Initdb,
    BaseBackup,
    Rewind,
    Restore,
    RestoreStandby,
    RestoreInPlace,
    Adopt,
    Promote,
    Convert,
    Relink,
    KeepOld,
    KeepNew,
}

#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) start: Start,
    pub(crate) procedure: Procedure,
    /// Whether the gate's sample includes it.
    pub(crate) is_quick: bool,
}

impl Case {
    pub(crate) const ALL: [Self; 14] = [
        Self::new("initdb", Start::Empty, Procedure::Initdb).quick(),
        Self::new("first_base_backup", Start::Empty, Procedure::BaseBackup),
        Self::new("base_backup", Start::Diverged, Procedure::BaseBackup).quick(),
        Self::new("base_backup_after_broken_rewind", Start::Broken, Procedure::BaseBackup),
        Self::new("rewind", Start::Diverged, Procedure::Rewind).quick(),
        Self::new("restore", Start::Empty, Procedure::Restore).quick(),
        Self::new("restore_standby", Start::Empty, Procedure::RestoreStandby),
        Self::new("restore_in_place", Start::CopiedBackup, Procedure::RestoreInPlace),
        Self::new("adoption", Start::Foreign, Procedure::Adopt).quick(),
        Self::new("promotion", Start::Standby, Procedure::Promote).quick(),
        Self::new("upgrade", Start::Checked, Procedure::Convert),
        Self::new("upgrade_of_standby", Start::BeforeRelink, Procedure::Relink),
        Self::new("upgrade_rollback", Start::Converted, Procedure::KeepOld),
        Self::new("upgrade_completion", Start::Converted, Procedure::KeepNew),
    ];

    const fn new(name: &'static str, start: Start, procedure: Procedure) -> Self {
        Self { name, start, procedure, is_quick: false }
    }

    const fn quick(self) -> Self {
        Self { is_quick: true, ..self }
    }
}

impl Procedure {
    /// What the node or the operator could try after an interruption. Many of them have to refuse.
    pub(crate) fn successors(self) -> Vec<Self> {
        use Procedure::*;
        let mut all = vec![BaseBackup, Restore];
        // The backup cannot seed a standby of an upgraded source.
        all.extend((self != Relink).then_some(RestoreStandby));
        all.extend(match self {
            Initdb | BaseBackup | Rewind | Restore | RestoreStandby | RestoreInPlace | Adopt => {
                &[Initdb, Rewind, RestoreInPlace, Adopt][..]
            }
            Promote => &[Promote, Rewind],
            // The node rolls an interrupted `pg_upgrade` back, and never repeats it.
            Convert | KeepOld => &[KeepOld],
            Relink => &[Relink, KeepOld],
            KeepNew => &[KeepNew],
        });
        all
    }
}
