//! Random numbers.

/// A source of random numbers, backed by the operating system in production and by a seeded
/// generator in the simulator.
pub trait Entropy: Clone + Send + Sync + 'static {
    /// Returns 64 random bits.
    fn next_u64(&self) -> u64;
}
