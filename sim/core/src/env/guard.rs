//! The simulated guard, which survives a node crash but freezes along with its host.
//!
//! [`SimGuard::serve`] is the guard process, which holds a single deadline and kills PostgreSQL
//! when that deadline passes. The rest of this module is the node's end of the pipe to the guard.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use pg_replica_node::env::{Guard, GuardError};
use pg_replica_protocol::ha::GuardDeadline;
use pg_replica_protocol::ids::Epoch;
use pg_replica_protocol::rules::Rules;
use tokio::sync::{mpsc, oneshot};

use crate::env::clock::{HostClock, HostSleep, sleep};
use crate::streams::{Stream, lock};

/// How many requests the pipe holds. A writer waits while the pipe is full.
const PIPE_REQUESTS: usize = 16;

/// The guard of one host. Its clones are the same guard.
#[derive(Clone)]
pub struct SimGuard(Arc<Inner>);

struct Inner {
    clock: HostClock,
    stream: Stream,
    rules: Rules,
    kill_postgres: Box<dyn Fn() + Send + Sync>,
    /// The pipe to the running guard process; `None` before the first start.
    pipe: Mutex<Option<mpsc::Sender<GuardRequest>>>,
}

enum GuardRequest {
    Arm(GuardDeadline, oneshot::Sender<()>),
    Disarm(Epoch, oneshot::Sender<()>),
    GetArmed(oneshot::Sender<Option<GuardDeadline>>),
}

struct GuardProcess {
    requests: mpsc::Receiver<GuardRequest>,
    armed: Option<GuardDeadline>,
    timer: Option<HostSleep>,
}

impl SimGuard {
    /// A guard whose process does not run yet. `kill_postgres` kills all PostgreSQL processes of
    /// the host at once.
    #[must_use]
    pub fn new(
        clock: HostClock,
        stream: Stream,
        rules: Rules,
        kill_postgres: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let kill_postgres = Box::new(kill_postgres);
        Self(Arc::new(Inner { clock, stream, rules, kill_postgres, pipe: Mutex::default() }))
    }

    /// The guard's process. It is spawned at every start of the guard and knows nothing of earlier
    /// runs.
    pub fn serve(&self) -> impl Future<Output = ()> + Send + 'static {
        let (sender, requests) = mpsc::channel(PIPE_REQUESTS);
        *lock(&self.0.pipe) = Some(sender);
        let guard = self.clone();
        async move {
            let mut process = GuardProcess { requests, armed: None, timer: None };
            loop {
                poll_fn(|context| process.poll_deadline(&guard.0.clock, context)).await;
                sleep(guard.draw_wake_up()).await;
                process.take_requests(&mut Context::from_waker(std::task::Waker::noop()));
                guard.kill_if_expired(&mut process);
            }
        }
    }

    /// Draws how late the process runs after its timer has fired.
    fn draw_wake_up(&self) -> Duration {
        const EARLIEST: Duration = Duration::from_micros(100);
        const USUAL: Duration = Duration::from_millis(3);
        const WORST: Duration = Duration::from_millis(15);
        let late = self.0.stream.chance(0.02);
        let (lo, hi) = if late { (USUAL, WORST) } else { (EARLIEST, USUAL) };
        self.0.stream.between(lo, hi)
    }

    fn kill_if_expired(&self, process: &mut GuardProcess) {
        let now = self.0.clock.now();
        if process.armed.is_none_or(|armed| armed.deadline > now) {
            return;
        }
        process.armed = None;
        if self.0.rules.guard_kills_at_deadline() {
            (self.0.kill_postgres)();
        }
    }

    /// Sends a request to the guard process and waits for the reply.
    async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> GuardRequest,
    ) -> Result<T, GuardError> {
        const PIPE_LATENCY: Duration = Duration::from_micros(50);
        let closed = || GuardError::Gone("the guard process has closed the pipe".to_owned());
        let pipe = lock(&self.0.pipe).clone().ok_or_else(closed)?;
        sleep(PIPE_LATENCY).await;
        let (sender, reply) = oneshot::channel();
        pipe.send(request(sender)).await.map_err(|_| closed())?;
        // Dropped before the wait, so that the pipe closes when the guard process ends.
        drop(pipe);
        reply.await.map_err(|_| closed())
    }
}

impl Guard for SimGuard {
    async fn arm(&self, armed: GuardDeadline) -> Result<(), GuardError> {
        self.request(|reply| GuardRequest::Arm(armed, reply)).await
    }

    async fn disarm(&self, epoch: Epoch) -> Result<(), GuardError> {
        self.request(|reply| GuardRequest::Disarm(epoch, reply)).await
    }

    async fn armed(&self) -> Result<Option<GuardDeadline>, GuardError> {
        self.request(GuardRequest::GetArmed).await
    }
}

impl fmt::Debug for SimGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimGuard")
    }
}

impl GuardProcess {
    /// Handles requests until the deadline has passed.
    fn poll_deadline(&mut self, clock: &HostClock, context: &mut Context<'_>) -> Poll<()> {
        self.take_requests(context);
        let Some(armed) = self.armed else {
            self.timer = None;
            return Poll::Pending;
        };
        // A timer for an earlier deadline stays: when it fires, the loop below sets a new one.
        if self.timer.is_none() {
            self.timer = Some(clock.sleep_until(armed.deadline));
        }
        loop {
            let timer = self.timer.as_mut().expect("it was set above");
            if Pin::new(timer).poll(context).is_pending() {
                return Poll::Pending;
            }
            if clock.now() >= armed.deadline {
                self.timer = None;
                return Poll::Ready(());
            }
            self.timer = Some(clock.sleep_until(armed.deadline));
        }
    }

    fn take_requests(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some(request)) = self.requests.poll_recv(context) {
            self.handle(request);
        }
    }

    fn handle(&mut self, request: GuardRequest) {
        // The sender may have ended meanwhile. Its request counts nevertheless.
        match request {
            GuardRequest::Arm(wanted, reply) => {
                self.arm(wanted);
                let _ = reply.send(());
            }
            GuardRequest::Disarm(epoch, reply) => {
                if self.armed.is_some_and(|armed| armed.epoch == epoch) {
                    self.armed = None;
                    self.timer = None;
                }
                let _ = reply.send(());
            }
            GuardRequest::GetArmed(reply) => {
                let _ = reply.send(self.armed);
            }
        }
    }

    /// Ignores an older epoch, or an earlier deadline of the same epoch: such a request arrived
    /// late.
    fn arm(&mut self, wanted: GuardDeadline) {
        match self.armed {
            Some(armed) if wanted.epoch < armed.epoch => {}
            Some(armed) if wanted.epoch == armed.epoch && wanted.deadline <= armed.deadline => {}
            Some(_) | None => {
                if self.armed.is_some_and(|armed| wanted.deadline < armed.deadline) {
                    self.timer = None;
                }
                self.armed = Some(wanted);
            }
        }
    }
}
