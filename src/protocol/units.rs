//! Human-readable formatting of durations and sizes.

/// Formats a duration in a suitable unit: `40 ms`, `0.7 s`, `75 s`, `40 min`.
#[must_use]
pub fn duration_text(ms: u64) -> String {
    match ms {
        0..100 => format!("{ms} ms"),
        100..60_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
        60_000..600_000 => format!("{} s", ms / 1_000),
        600_000..10_800_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h", ms / 3_600_000),
    }
}

/// Formats a size in a suitable unit, such as `980.0 GB`.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    for (unit, size) in [("GB", 1 << 30), ("MB", 1 << 20), ("kB", 1 << 10)] {
        if bytes >= size {
            return format!("{}.{} {unit}", bytes / size, bytes % size * 10 / size);
        }
    }
    format!("{bytes} B")
}
