//! Random numbers.

/// A source of random numbers: the operating system's, or in a simulation one with a fixed seed.
pub trait Entropy: Clone + Send + Sync + 'static {
    /// Returns 64 random bits.
    fn next_u64(&self) -> u64;
}
