//! How the clocks of simulated hosts behave.

use std::time::Duration;

use futures_util::future::{Either, select};
use pg_replica_protocol::ids::{Moment, NodeId};
use sim::env::clock::{HostClock, sleep, true_now};
use sim::streams::{Concern, Streams};

use super::support::simulate;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_true_sleep_may_be_shorter_than_a_millisecond() {
    simulate(1, async {
        let before = true_now();
        sleep(Duration::from_micros(20)).await;
        let slept = true_now() - before;
        assert!(slept >= Duration::from_micros(20) && slept < Duration::from_micros(25));
    });
}

#[test]
fn a_sleep_that_is_polled_many_times_still_ends_on_time() {
    simulate(1, async {
        let clock = HostClock::at(SECOND);
        let mut long = clock.sleep_until(clock.now() + SECOND);
        for _ in 0..100 {
            long = match select(long, sleep(Duration::from_millis(3))).await {
                Either::Left(_) => panic!("the sleep ended early"),
                Either::Right(((), long)) => long,
            };
        }
        long.await;
        let late = clock.now() - Moment::from_origin(2 * SECOND);
        assert!(late < Duration::from_micros(5), "{late:?} late");
    });
}

#[test]
fn two_hosts_have_different_clock_origins() {
    simulate(1, async {
        let streams = Streams::new(3);
        let one = HostClock::new(&streams.stream(Concern::Node(NodeId(1))));
        let two = HostClock::new(&streams.stream(Concern::Node(NodeId(2))));
        let apart = one.now().since_origin().abs_diff(two.now().since_origin());
        assert!(apart > Duration::from_mins(1), "{apart:?} apart");
    });
}

#[test]
fn a_sleep_is_shorter_on_a_fast_clock_and_longer_on_a_slow_one() {
    simulate(1, async {
        for (ppm, expected) in [(100_000, 9_090_909), (-100_000, 11_111_111)] {
            let clock = HostClock::at(SECOND);
            clock.set_rate_ppm(ppm);
            let (local, before) = (clock.now(), true_now());
            clock.sleep_until(local + 10 * SECOND).await;
            assert!(clock.now() - local >= 10 * SECOND);
            let slept = (true_now() - before).as_micros().abs_diff(expected);
            assert!(slept < 10, "{slept} microseconds off at {ppm} ppm");
        }
    });
}

#[test]
fn a_rate_that_changes_during_a_sleep_moves_its_end() {
    simulate(1, async {
        for ppm in [500_000, -500_000] {
            let clock = HostClock::at(SECOND);
            let same_clock = clock.clone();
            let deadline = clock.now() + 2 * SECOND;
            let sleeper = madsim::task::spawn(async move {
                clock.sleep_until(deadline).await;
                (clock.now() - deadline, true_now())
            });
            let before = true_now();
            sleep(SECOND).await;
            same_clock.set_rate_ppm(ppm);
            let (late, at) = sleeper.await.unwrap();
            assert!(late < Duration::from_micros(5), "{late:?} late by the local clock");
            let expected = if ppm > 0 { 1_666 } else { 3_000 };
            assert_eq!((at - before).as_millis(), expected);
        }
    });
}

#[test]
fn a_frozen_clock_stands_still_and_its_sleepers_wait_until_it_continues() {
    simulate(1, async {
        let clock = HostClock::at(SECOND);
        let same_clock = clock.clone();
        let deadline = clock.now() + SECOND;
        let sleeper = madsim::task::spawn(async move {
            same_clock.sleep_until(deadline).await;
            true_now()
        });
        let before = true_now();
        sleep(SECOND / 2).await;
        clock.freeze();
        let (shown, wall) = (clock.now(), clock.wall_ms());
        sleep(10 * SECOND).await;
        assert_eq!((clock.now(), clock.wall_ms()), (shown, wall));
        assert!(!sleeper.is_finished());
        clock.thaw();
        assert_eq!((sleeper.await.unwrap() - before).as_millis(), 11_000);
    });
}

#[test]
fn a_jump_of_the_wall_clock_does_not_change_the_monotonic_clock() {
    simulate(1, async {
        let clock = HostClock::at(SECOND);
        let (shown, wall) = (clock.now(), clock.wall_ms());
        clock.jump_wall_ms(-3_600_000);
        assert_eq!(clock.now(), shown);
        assert_eq!(clock.wall_ms(), wall - 3_600_000);
    });
}
