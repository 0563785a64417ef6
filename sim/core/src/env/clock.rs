//! True time, and the clocks of the simulated hosts.
//!
//! True time is the engine's virtual time. A [`HostClock`] is a piecewise linear function of true
//! time, with its own origin and drift. The clock can be stopped to simulate a hypervisor
//! suspending the host. It keeps running when only the processes are paused.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use madsim::time::TimeHandle;
use pg_replica_node::env::Clock;
use pg_replica_protocol::ids::{Moment, UnixTime};

use crate::env::engine;
use crate::streams::{Stream, lock};

/// The divisor of rates in parts per million.
const MILLION: u128 = 1_000_000;

/// The virtual time since the run began. The product cannot see it.
#[must_use]
pub fn true_now() -> Duration {
    engine::elapsed().expect("only a simulation has virtual time")
}

pub fn sleep(span: Duration) -> TrueSleep {
    sleep_until_true(true_now() + span)
}

pub fn sleep_until_true(deadline: Duration) -> TrueSleep {
    TrueSleep { deadline, slot: Arc::default(), started: false, tokio: None }
}

/// A sleep in true time.
///
/// A sleep of madsim adds a timer at every poll and never removes one. This one adds a single
/// timer, however often it is polled, and wakes no task after it was dropped.
#[derive(Debug)]
#[must_use = "futures do nothing unless polled"]
pub struct TrueSleep {
    deadline: Duration,
    slot: Arc<WakerSlot>,
    started: bool,
    tokio: Option<Pin<Box<tokio::time::Sleep>>>,
}

/// What a correct wall clock shows at the true time 0: a day in 2026, the same in every run.
pub const WALL_START: UnixTime = UnixTime(1_790_000_000_000);

/// The monotonic clock and the wall clock of a host. Its clones are the same clock.
#[derive(Clone)]
pub struct HostClock(Arc<Mutex<ClockState>>);

/// A sleep on a host's monotonic clock. It stays correct when the clock's rate changes.
#[must_use = "futures do nothing unless polled"]
pub struct HostSleep {
    clock: HostClock,
    deadline: Moment,
    sleeper_id: Option<u64>,
    timer: Option<TrueSleep>,
}

/// The waker of the task that polled last; the timer wakes it.
#[derive(Debug, Default)]
struct WakerSlot(AtomicWaker);

struct ClockState {
    /// The true time at which the current linear piece begins.
    piece_start: Duration,
    /// What the clock showed at that time, since its origin.
    shown_at_start: Duration,
    rate_ppm: i64,
    freezes: u32,
    /// How far the wall clock is ahead of the monotonic clock.
    wall_offset_ms: i64,
    next_sleeper_id: u64,
    sleepers: BTreeMap<u64, Waker>,
}

impl TrueSleep {
    /// The true time at which the sleep ends.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.deadline
    }
}

impl Future for TrueSleep {
    type Output = ();

    #[allow(clippy::disallowed_methods, reason = "turmoil's time is tokio's")]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let now = true_now();
        if now >= self.deadline {
            return Poll::Ready(());
        }
        if engine::is_turmoil() {
            let left = self.deadline - now;
            let mut timer = self.tokio.take().unwrap_or_else(|| Box::pin(tokio::time::sleep(left)));
            if timer.as_mut().poll(context).is_pending() {
                self.tokio = Some(timer);
                return Poll::Pending;
            }
            // Hosts of turmoil are up to one step apart, so it may not be time yet.
            return self.poll(context);
        }
        self.slot.0.register(context.waker());
        if !self.started {
            self.started = true;
            start_timer(self.deadline, now, &self.slot);
        }
        Poll::Pending
    }
}

impl Drop for TrueSleep {
    fn drop(&mut self) {
        drop(self.slot.0.take());
    }
}

impl Wake for WakerSlot {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.wake();
    }
}

impl HostClock {
    /// A clock whose origin is drawn from `stream`: it has already run for an hour to a month. Code
    /// that compares the clocks of two hosts therefore fails soon.
    #[must_use]
    pub fn new(stream: &Stream) -> Self {
        let origin = stream.between(Duration::from_hours(1), Duration::from_hours(24 * 30));
        Self::at(origin)
    }

    #[must_use]
    pub fn at(shown: Duration) -> Self {
        Self::new_piece(true_now(), shown)
    }

    #[must_use]
    pub fn of_true_time() -> Self {
        Self::new_piece(Duration::ZERO, Duration::ZERO)
    }

    fn new_piece(piece_start: Duration, shown_at_start: Duration) -> Self {
        let ms = |span: Duration| i64::try_from(span.as_millis()).unwrap_or(i64::MAX / 2);
        Self(Arc::new(Mutex::new(ClockState {
            piece_start,
            shown_at_start,
            rate_ppm: 0,
            freezes: 0,
            wall_offset_ms: WALL_START.0.cast_signed() + ms(piece_start) - ms(shown_at_start),
            next_sleeper_id: 0,
            sleepers: BTreeMap::new(),
        })))
    }

    /// The time on the monotonic clock.
    #[must_use]
    pub fn now(&self) -> Moment {
        Moment::from_origin(lock(&self.0).shown_at(true_now()))
    }

    /// How many microseconds the clock gains per second of true time.
    #[must_use]
    pub fn rate_ppm(&self) -> i64 {
        lock(&self.0).rate_ppm
    }

    /// From now on the clock gains `ppm` microseconds per second of true time.
    pub fn set_rate_ppm(&self, ppm: i64) {
        self.update(|state| state.rate_ppm = ppm.clamp(-900_000, 900_000));
    }

    /// Stops the clock. Freezes are counted: the clock continues after as many calls of `thaw`.
    pub fn freeze(&self) {
        self.update(|state| state.freezes += 1);
    }

    /// Ends one freeze; does nothing if there is none.
    pub fn thaw(&self) {
        self.update(|state| state.freezes = state.freezes.saturating_sub(1));
    }

    /// Moves the wall clock. The monotonic clock does not change.
    pub fn jump_wall_ms(&self, ms: i64) {
        let mut state = lock(&self.0);
        state.wall_offset_ms = state.wall_offset_ms.saturating_add(ms);
    }

    /// The wall clock, in milliseconds since 1970.
    #[must_use]
    pub fn wall_ms(&self) -> u64 {
        let state = lock(&self.0);
        let shown_ms = i64::try_from(state.shown_at(true_now()).as_millis()).unwrap_or(i64::MAX);
        u64::try_from(shown_ms.saturating_add(state.wall_offset_ms)).unwrap_or(0)
    }

    /// The true time at which the clock will show `moment` if its rate does not change;
    /// `Duration::MAX` if the clock stands still before that.
    #[must_use]
    pub fn true_instant_of(&self, moment: Moment) -> Duration {
        lock(&self.0).true_instant_of(moment.since_origin())
    }

    /// Sleeps until the clock shows `deadline`, never less, even if the clock's rate changes.
    pub fn sleep_until(&self, deadline: Moment) -> HostSleep {
        HostSleep { clock: self.clone(), deadline, sleeper_id: None, timer: None }
    }

    /// Begins a new linear piece, and wakes every sleeper so that it computes its deadline again.
    fn update(&self, change: impl FnOnce(&mut ClockState)) {
        let sleepers: Vec<Waker> = {
            let mut state = lock(&self.0);
            let now = true_now();
            state.shown_at_start = state.shown_at(now);
            state.piece_start = now;
            change(&mut state);
            state.sleepers.values().cloned().collect()
        };
        for sleeper in sleepers {
            sleeper.wake();
        }
    }
}

impl fmt::Debug for HostClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HostClock")
    }
}

impl Clock for HostClock {
    fn now(&self) -> Moment {
        HostClock::now(self)
    }

    fn wall_ms(&self) -> u64 {
        HostClock::wall_ms(self)
    }

    fn sleep_until(&self, deadline: Moment) -> impl Future<Output = ()> + Send {
        HostClock::sleep_until(self, deadline)
    }
}

impl ClockState {
    fn shown_at(&self, now: Duration) -> Duration {
        if self.freezes > 0 {
            return self.shown_at_start;
        }
        let elapsed = now.saturating_sub(self.piece_start).as_nanos();
        self.shown_at_start + from_nanos(elapsed * self.rate() / MILLION)
    }

    fn true_instant_of(&self, shown: Duration) -> Duration {
        let remaining = shown.saturating_sub(self.shown_at_start).as_nanos();
        if remaining == 0 {
            return self.piece_start;
        }
        if self.freezes > 0 {
            return Duration::MAX;
        }
        // Rounded up, so that the clock shows at least `shown` at the returned time.
        self.piece_start + from_nanos((remaining * MILLION).div_ceil(self.rate()))
    }

    /// How far this clock moves in 1,000,000 units of true time.
    fn rate(&self) -> u128 {
        u128::try_from(1_000_000 + self.rate_ppm).expect("the rate is clamped above -900000 ppm")
    }
}

impl Future for HostSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let mut state = lock(&this.clock.0);
        let now = true_now();
        if state.shown_at(now) >= this.deadline.since_origin() {
            return Poll::Ready(());
        }
        let due = state.true_instant_of(this.deadline.since_origin());
        let sleeper_id = *this.sleeper_id.get_or_insert_with(|| {
            state.next_sleeper_id += 1;
            state.next_sleeper_id
        });
        match state.sleepers.get_mut(&sleeper_id) {
            Some(waker) => waker.clone_from(context.waker()),
            None => drop(state.sleepers.insert(sleeper_id, context.waker().clone())),
        }
        drop(state);
        if due == Duration::MAX {
            // The clock stands still. `thaw` wakes every sleeper.
            this.timer = None;
            return Poll::Pending;
        }
        if this.timer.as_ref().is_none_or(|timer| timer.deadline() != due) {
            this.timer = Some(sleep_until_true(due));
        }
        let timer = this.timer.as_mut().expect("it was set above");
        match Pin::new(timer).poll(context) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(()) => unreachable!("the timer fired at {due:?}, before the clock's time"),
        }
    }
}

impl fmt::Debug for HostSleep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostSleep until {}", self.deadline)
    }
}

impl Drop for HostSleep {
    fn drop(&mut self) {
        if let Some(sleeper_id) = self.sleeper_id {
            let waker = lock(&self.clock.0).sleepers.remove(&sleeper_id);
            drop(waker);
        }
    }
}

/// Adds one timer to madsim.
fn start_timer(deadline: Duration, now: Duration, slot: &Arc<WakerSlot>) {
    let handle = TimeHandle::current();
    let instant = handle.now_instant() + (deadline - now);
    let mut timer = handle.sleep_until(instant);
    // A new sleep of madsim lasts at least one millisecond; one that was reset does not.
    Pin::new(&mut timer).reset(instant);
    let waker = Waker::from(slot.clone());
    let polled = Pin::new(&mut timer).poll(&mut Context::from_waker(&waker));
    assert!(polled.is_pending(), "the deadline lies ahead, or this would not be called");
}

fn from_nanos(nanos: u128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}
