//! Fuzz tests: corrupted input must produce a valid configuration or a one-line error, never a
//! panic.

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const FILES_TRIED: usize = 12_000;
const OVERRIDES_TRIED: usize = 4_000;

/// Fragments to insert at random positions.
const SNIPPETS: &[&str] = &[
    "[",
    "]",
    "[[",
    "]]",
    "{",
    "}",
    "\"",
    "'''",
    "\"\"\"",
    "=",
    ".",
    ",",
    "#",
    "\n",
    "\0",
    "\u{feff}",
    "é",
    "🐘",
    "0x",
    "-",
    "1e999",
    "nan",
    "9223372036854775808",
    "1979-05-27",
    "true",
    "\\u0000",
    "members",
    "[members.2]",
    "[postgres.parameters]",
    "member",
    "a.b.c.d = 1\n",
    "= =",
    "\r",
    "\"\\",
];

fn damaged(random: &mut ChaCha8Rng, text: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    for _ in 0..random.random_range(1..6) {
        let at = random.random_range(0..=bytes.len());
        let end = (at + random.random_range(0..40)).min(bytes.len());
        match random.random_range(0..6) {
            0 => drop(bytes.drain(at..end)),
            1 => {
                let copied = bytes[at..end].to_vec();
                let to = random.random_range(0..=bytes.len());
                bytes.splice(to..to, copied);
            }
            2 if at < bytes.len() => bytes[at] ^= 1 << random.random_range(0..8),
            3 if at < bytes.len() => bytes[at] = random.random_range(b' '..=b'~'),
            4 => bytes.truncate(at),
            _ => {
                let snippet = SNIPPETS[random.random_range(0..SNIPPETS.len())];
                bytes.splice(at..at, snippet.bytes());
            }
        }
    }
    // A file that is not UTF-8 is refused before it is parsed.
    String::from_utf8_lossy(&bytes).into_owned()
}

#[track_caller]
fn assert_one_line(error: &ConfigError, text: &str) {
    let shown = error.to_string();
    let is_short = shown.chars().count() < 700 && !shown.contains(['\n', '\r', '\0']);
    assert!(is_short && !error.what.is_empty(), "{shown:?} for {text:?}");
    if let ConfigSource::Line { line, column, .. } = &error.set_at {
        assert!(*line <= text.matches('\n').count() + 1 && *line > 0 && *column > 0, "{shown}");
    }
}

#[test]
fn a_damaged_file_is_accepted_or_refused_with_one_line() {
    let mut random = ChaCha8Rng::seed_from_u64(3);
    let outline = TemplateInput {
        present: [].into(),
        cluster: "main".into(),
        member: 1,
        hosts: Vec::new(),
        clients: Vec::new(),
        mode: None,
        allow_single_copy: false,
    };
    let template = template(&outline);
    let mut refused = 0;
    for round in 0..FILES_TRIED {
        let text = damaged(&mut random, if round % 4 == 0 { &template } else { VALID });
        match read_text(&text) {
            Ok(config) => drop((config.node_config(), config.warnings(), config.guard_plan())),
            Err(error) => {
                refused += 1;
                assert_one_line(&error, &text);
            }
        }
    }
    // If most files were still valid, this test would prove little.
    assert!(refused > FILES_TRIED / 2, "{refused}");
}

#[test]
fn a_file_of_noise_or_deeply_nested_tables_is_refused_with_one_line() {
    let mut random = ChaCha8Rng::seed_from_u64(4);
    for _ in 0..2_000 {
        let length = random.random_range(0..200);
        let text: String =
            (0..length).map(|_| SNIPPETS[random.random_range(0..SNIPPETS.len())]).collect();
        if let Err(error) = read_text(&text) {
            assert_one_line(&error, &text);
        }
    }
    let deep = |open: &str, times| format!("a = {}", open.repeat(times));
    let dotted = format!("{}b = 1", "a.".repeat(100_000));
    for text in [deep("[", 100_000), deep("{a=", 100_000), dotted, "[a]\n".repeat(50_000)] {
        assert_one_line(&read_text(&text).unwrap_err(), &text);
    }
}

#[test]
fn any_override_of_any_key_is_accepted_or_refused_with_one_line() {
    let mut random = ChaCha8Rng::seed_from_u64(5);
    let all: Vec<_> = keys::all().collect();
    for _ in 0..OVERRIDES_TRIED {
        let key = all[random.random_range(0..all.len())];
        let path = name_of(key);
        let value = SNIPPETS[random.random_range(0..SNIPPETS.len())].repeat(2);
        let value = if random.random_bool(0.5) { value } else { damaged(&mut random, key.example) };
        let outcome = if random.random_bool(0.5) {
            read_with(&[(&variable_of(&path), &value)], &[])
        } else {
            read_with(&[], &[&format!("{}={value}", damaged(&mut random, &path))])
        };
        if let Err(error) = outcome {
            assert_one_line(&error, VALID);
        }
    }
}
