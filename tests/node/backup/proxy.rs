//! A TCP proxy in front of the S3 server, which can break and slow down connections.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{sleep, spawn};
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// A broken connection delivers at least this much, which is more than the TLS handshake.
const BYTES_BEFORE_BREAK_MIN: usize = 2_000;

/// Stops accepting connections when it is dropped.
pub(super) struct Proxy {
    address: SocketAddr,
    is_unreliable: Arc<AtomicBool>,
}

impl Proxy {
    pub(super) fn start(address: SocketAddr, server: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let is_unreliable = Arc::new(AtomicBool::new(false));
        let shared = Arc::downgrade(&is_unreliable);
        spawn(move || {
            let mut random = ChaCha8Rng::seed_from_u64(0);
            for client in listener.incoming().flatten() {
                let Some(is_unreliable) = shared.upgrade() else { return };
                let is_unreliable = is_unreliable.load(Ordering::Relaxed);
                let breaks = is_unreliable && random.random_ratio(1, 3);
                let limit = BYTES_BEFORE_BREAK_MIN << random.random_range(0..8);
                let is_slow = is_unreliable && random.random_ratio(1, 10);
                let delay = Duration::from_millis(if is_slow { 10 } else { 0 });
                spawn(move || relay(&client, server, breaks.then_some(limit), delay));
            }
        });
        Self { address, is_unreliable }
    }

    /// While this is on, a third of the new connections break at a random point.
    pub(super) fn set_unreliable(&self, is_on: bool) {
        self.is_unreliable.store(is_on, Ordering::Relaxed);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_unreliable = Arc::default();
        // Wake up the listener.
        drop(TcpStream::connect(self.address));
    }
}

fn relay(client: &TcpStream, server: SocketAddr, limit: Option<usize>, delay: Duration) {
    let Ok(server) = TcpStream::connect(server) else { return };
    std::thread::scope(|scope| {
        scope.spawn(|| copy(client, &server, usize::MAX, Duration::ZERO));
        copy(&server, client, limit.unwrap_or(usize::MAX), delay);
    });
}

/// Closes both connections once `from` has ended, or has sent `limit` bytes.
fn copy(mut from: &TcpStream, mut to: &TcpStream, mut limit: usize, delay: Duration) {
    let mut buffer = vec![0; 64 << 10];
    let _ = to.set_nodelay(true);
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        sleep(delay);
        let length = length.min(limit);
        limit -= length;
        if to.write_all(&buffer[..length]).is_err() || limit == 0 {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
