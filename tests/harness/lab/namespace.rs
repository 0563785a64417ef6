//! A network namespace with a dedicated thread, whose sockets and child processes belong to that
//! namespace. Each host also has its own shared memory, which is released when its last process
//! exits.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc;
use std::thread;

use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::cpu_group;

/// The directory in which `ip` keeps its namespaces.
pub(super) const NAMESPACES: &str = "/run/netns";

/// A network namespace of a lab.
#[derive(Debug)]
pub struct Namespace {
    /// Its inode, by which `/proc` names it.
    pub inode: u64,
    name: String,
    tasks: Handle,
    /// The thread ends when this sender is dropped.
    stop: Mutex<Option<oneshot::Sender<()>>>,
}

/// Keeps the current thread in a namespace; see [`Namespace::visit`].
#[derive(Debug)]
pub struct Visit {
    /// The namespace that the thread came from.
    origin: File,
}

impl Drop for Visit {
    fn drop(&mut self) {
        let _ = move_into_link_name_space(self.origin.as_fd(), Some(LinkNameSpaceType::Network));
    }
}

/// Runs a function in the namespace with this name.
pub(super) fn run_inside<T: Send + 'static>(
    name: &str,
    act: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let handle = File::open(Path::new(NAMESPACES).join(name))?;
    let thread_inside = thread::spawn(move || {
        move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Network))?;
        act()
    });
    thread_inside.join().map_err(|_| io::Error::other("a thread in the namespace has panicked"))?
}

impl Namespace {
    /// Starts a thread in the namespace with this name.
    pub(super) fn enter(name: &str) -> io::Result<Self> {
        let handle = File::open(Path::new(NAMESPACES).join(name))?;
        let inode = handle.metadata()?.ino();
        let (stop, stopped) = oneshot::channel::<()>();
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            let entered =
                move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Network))
                    .and_then(|()| unshare_shared_memory())
                    .map_err(io::Error::from)
                    .and_then(|()| Builder::new_current_thread().enable_all().build());
            match entered {
                Ok(runtime) => {
                    let _ = sender.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => drop(sender.send(Err(error))),
            }
        });
        let tasks = receiver
            .recv()
            .map_err(|_| io::Error::other("the thread of the namespace ended at once"))??;
        Ok(Self { inode, name: name.to_owned(), tasks, stop: Mutex::new(Some(stop)) })
    }

    /// Moves the current thread into the namespace until the result is dropped. Threads and
    /// processes that it starts in the meantime stay there.
    pub fn visit(&self) -> io::Result<Visit> {
        let origin = File::open("/proc/thread-self/ns/net")?;
        let target = File::open(Path::new(NAMESPACES).join(&self.name))?;
        move_into_link_name_space(target.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(Visit { origin })
    }

    pub fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.tasks.spawn(task)
    }

    /// Ends the thread, and all its tasks.
    pub fn stop_thread(&self) {
        drop(self.stop.lock().take());
    }

    /// Lets the other hosts go first when the machine's processors are busy.
    pub fn lower_cpu_share(&self) {
        cpu_group::create(&self.name);
    }

    pub fn start(&self, mut program: Command) -> io::Result<Child> {
        let (sender, receiver) = mpsc::channel();
        // The program inherits the network of the thread that starts it.
        drop(self.tasks.spawn(async move { sender.send(program.spawn()) }));
        let ended = |_| io::Error::other("the thread of the namespace has ended");
        receiver.recv().map_err(ended)?.inspect(|process| cpu_group::add(&self.name, process))
    }
}

/// A killed PostgreSQL leaves its shared memory behind until it is started again, or forever.
#[allow(deprecated, reason = "the unsafe part concerns open files, which stay shared here")]
fn unshare_shared_memory() -> rustix::io::Result<()> {
    rustix::thread::unshare(UnshareFlags::NEWIPC)
}
