//! Durations in files and on the command line.

use std::time::Duration;

use pg_replica_protocol::ids::millis;

/// Parses a duration such as `10s`, `250ms`, `1.5s` or `2m`. The smallest unit is a millisecond.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let help =
        || format!("invalid duration {text:?}; write for example \"10s\", \"250ms\" or \"1.5s\"");
    let split = text.find(|c: char| c.is_ascii_alphabetic()).ok_or_else(help)?;
    let (number, unit) = text.split_at(split);
    let unit_ms: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        _ => return Err(help()),
    };
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() > 3 || (number.contains('.') && fraction.is_empty()) {
        return Err(help());
    }
    let digits = |part: &str| -> Result<u64, String> {
        if part.bytes().all(|b| b.is_ascii_digit()) {
            part.parse().map_err(|_| help())
        } else {
            Err(help())
        }
    };
    let thousandths = if fraction.is_empty() { 0 } else { digits(&format!("{fraction:0<3}"))? };
    let total = digits(integer)?
        .checked_mul(unit_ms)
        .filter(|ms| *ms <= 86_400_000)
        .ok_or_else(|| format!("the duration {text:?} is longer than a day"))?;
    if !(thousandths * unit_ms).is_multiple_of(1_000) {
        return Err(format!("the duration {text:?} has a fraction of a millisecond"));
    }
    Ok(Duration::from_millis(total + thousandths * unit_ms / 1_000))
}

/// Writes a duration in the form that [`parse_duration`] reads.
#[must_use]
pub fn write_duration(span: Duration) -> String {
    let ms = millis(span);
    match (ms / 1_000, ms % 1_000) {
        (seconds, 0) => format!("{seconds}s"),
        (0, ms) => format!("{ms}ms"),
        (seconds, ms) => {
            let fraction = format!("{ms:03}");
            format!("{seconds}.{}s", fraction.trim_end_matches('0'))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_duration_is_read_as_the_same_duration() {
        for ms in [1, 20, 250, 999, 1_000, 1_500, 1_050, 61_001, 86_400_000] {
            let span = Duration::from_millis(ms);
            assert_eq!(parse_duration(&write_duration(span)), Ok(span));
        }
        for wrong in ["", "5", "s", "5 s", "1.s", "1.2345s", "0.5ms", "-1s", "+1s", "3h", "99999m"]
        {
            assert!(parse_duration(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_duration("1.5s"), Ok(Duration::from_millis(1_500)));
    }
}
