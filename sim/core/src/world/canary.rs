//! Deliberately injects real randomness, to verify that the determinism check detects it.

/// A number that no seed controls, to test the check of determinism: derived from a memory address
/// and the process ID.
pub(super) fn process_entropy() -> u64 {
    let here = Box::new(0_u8);
    let mixed = u64::from(std::process::id()) ^ (&raw const *here).addr() as u64;
    // Spread the difference over all bits.
    mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)
}
