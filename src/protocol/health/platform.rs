//! The commands that advice suggests, in the form that works where the members run.

use crate::ids::NodeId;

/// What starts the members and keeps their logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Platform {
    /// A service on a host.
    #[default]
    Systemd,
    /// A container that has the same name as its member.
    Docker,
    /// A pod of the Helm chart, which also has the same name as its member.
    Kubernetes,
}

/// A suggested command, and the member on whose host to run it. `None` means anywhere.
pub(super) type Suggestion = (String, Option<NodeId>);

impl Platform {
    /// Starts a member. Kubernetes does that itself, so the question there is why it has not.
    pub(super) fn start(self, member: NodeId) -> Suggestion {
        match self {
            Self::Systemd => ("systemctl start pg_replica".into(), Some(member)),
            Self::Docker => (format!("docker start {member}"), Some(member)),
            Self::Kubernetes => (format!("kubectl describe pod {member}"), None),
        }
    }

    pub(super) fn restart(self, member: NodeId) -> String {
        match self {
            Self::Systemd => "systemctl restart pg_replica".into(),
            Self::Docker => format!("docker restart {member}"),
            Self::Kubernetes => format!("kubectl delete pod {member}"),
        }
    }

    pub(super) fn read_log(self, member: NodeId) -> Suggestion {
        match self {
            Self::Systemd => ("journalctl -u pg_replica -n 50".into(), Some(member)),
            Self::Docker => (format!("docker logs --tail 50 {member}"), Some(member)),
            Self::Kubernetes => (format!("kubectl logs --tail 50 {member}"), None),
        }
    }

    /// Like [`Self::read_log`], for a member whose name the cluster does not know yet.
    pub(super) fn read_log_of_newcomer(self, member: NodeId) -> Suggestion {
        match self {
            Self::Systemd => self.read_log(member),
            Self::Docker => ("docker logs --tail 50 CONTAINER".into(), Some(member)),
            Self::Kubernetes => ("kubectl logs --tail 50 POD".into(), None),
        }
    }

    /// Runs a command where the member's files are.
    pub(super) fn run(self, member: NodeId, command: &str) -> Suggestion {
        match self {
            Self::Systemd => (command.into(), Some(member)),
            Self::Docker => (format!("docker exec {member} {command}"), Some(member)),
            Self::Kubernetes => (format!("kubectl exec {member} -- {command}"), None),
        }
    }

    /// Like [`Self::run`], but as PostgreSQL's user.
    pub(super) fn run_as_postgres(self, member: NodeId, command: &str) -> Suggestion {
        match self {
            Self::Systemd => self.run(member, &format!("sudo -u postgres {command}")),
            Self::Docker | Self::Kubernetes => self.run(member, command),
        }
    }

    /// Runs a command that inspects the machine. For a pod, this names the machine instead.
    pub(super) fn inspect_machine(self, member: NodeId, command: &str) -> Suggestion {
        match self {
            Self::Systemd | Self::Docker => (command.into(), Some(member)),
            Self::Kubernetes => (format!("kubectl get pod {member} --output wide"), None),
        }
    }
}
