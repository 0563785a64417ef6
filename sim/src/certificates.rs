//! TLS certificates for the simulated members. They are stored in real files, so they must be
//! generated before a run starts.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{io, thread};

use pg_replica_node::certificate_authority::{CertificatePlan, provide};
use pg_replica_protocol::ids::NodeId;

use crate::sockets::{CLUSTER, MEMBERS_MAX};

/// The directory with the certificates. All simulated clusters share one certificate authority.
pub(crate) fn certificate_directory() -> &'static Path {
    match certificate_directory_once() {
        Ok(directory) => directory,
        Err(why) => panic!("{why}"),
    }
}

/// Creates the certificates once per process and keeps them for later processes. They are made in a
/// separate thread, because the thread of a run must not do anything else.
pub(crate) fn certificate_directory_once() -> &'static Result<PathBuf, String> {
    static DIRECTORY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let made = thread::scope(|scope| scope.spawn(made).join());
        made.expect("the thread that creates certificates does not panic")
    })
}

fn made() -> Result<PathBuf, String> {
    // Beside the program, which may have been copied to another computer.
    let program =
        std::env::current_exe().map_err(|why| format!("cannot find this program: {why}"))?;
    let target = program.parent().expect("a file is in a directory").to_owned();
    let made = made_in(&target, MEMBERS_MAX).and_then(|directory| {
        // The files may belong to another user, who created them.
        let names = (1..=MEMBERS_MAX).map(|member| format!("n{member}"));
        for name in names.chain(["admin".to_owned()]) {
            File::open(directory.join(format!("{name}.key")))?;
        }
        Ok(directory)
    });
    made.map_err(|error| {
        let directory = directory_for(&target, MEMBERS_MAX);
        format!(
            "cannot use {} for the certificates of the simulated members: {error}; run as the \
             user who owns this directory, or delete it",
            directory.display()
        )
    })
}

fn directory_for(target: &Path, members: u64) -> PathBuf {
    target.join(format!("sim-authority-{members}"))
}

/// The directory with certificates for this number of members. A directory for another number is
/// left alone: another version of this program may use it.
fn made_in(target: &Path, members: u64) -> io::Result<PathBuf> {
    let directory = directory_for(target, members);
    let expected = ["admin.crt".to_owned(), format!("n{members}.crt")];
    let is_complete = || expected.iter().all(|name| directory.join(name).exists());
    if is_complete() {
        return Ok(directory);
    }
    let own = target.join(format!("sim-authority-{members}.{}", std::process::id()));
    let wanted = CertificatePlan {
        cluster: CLUSTER.into(),
        nodes: (1..=members).map(NodeId).collect(),
        hosts: Vec::new(),
        directory: own.clone(),
        users: Vec::new(),
    };
    provide(&wanted).map_err(io::Error::other)?;
    // Renaming makes the directory appear complete, even if two processes do this at the same time.
    if fs::rename(&own, &directory).is_err() {
        if is_complete() {
            fs::remove_dir_all(&own)?;
        } else {
            fs::remove_dir_all(&directory)?;
            fs::rename(&own, &directory)?;
        }
    }
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_certificates_are_created_again_and_complete_ones_are_kept() {
        let target = std::env::temp_dir().join(format!("sim-authority-{}", std::process::id()));
        let _ = fs::remove_dir_all(&target);
        let read = |directory: &Path| fs::read(directory.join("ca.crt")).expect("an authority");
        let two = made_in(&target, 2).expect("a directory");
        let first = read(&two);
        assert_eq!(read(&made_in(&target, 2).expect("a directory")), first);
        // One more member needs a new authority. The directory for two members stays unchanged.
        let three = made_in(&target, 3).expect("a directory");
        assert!(three.join("n3.key").exists() && read(&two) == first && read(&three) != first);
        fs::remove_file(two.join("n2.crt")).expect("it was there");
        assert!(read(&made_in(&target, 2).expect("a directory")) != first);
        assert!(two.join("n2.crt").exists());
        fs::remove_dir_all(&target).expect("it was there");
    }
}
