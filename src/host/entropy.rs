//! Random numbers from the operating system.

use pg_replica_node::env::Entropy;

/// The operating system's random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsEntropy;

impl Entropy for OsEntropy {
    fn next_u64(&self) -> u64 {
        // This can only fail on a system with no entropy source, where no secret would be safe.
        getrandom::u64().expect("the operating system has a random number generator")
    }
}
