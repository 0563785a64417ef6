//! Any input must either parse as a valid configuration file or be rejected with a one-line error.
#![no_main]

use pg_replica_cli::config::{Overrides, read};

/// The examples of the documentation.
fn examples() -> impl Iterator<Item = &'static str> {
    let blocks = include_str!("../../docs/reference/configuration.md").split("```toml\n").skip(1);
    blocks.filter_map(|block| block.split("```").next())
}

libfuzzer_sys::fuzz_target!(init: fuzz::start_from(examples()), |text: &str| {
    match read("node.toml", text, &Overrides::default()) {
        Ok(config) => drop((config.node_config(), config.warnings(), config.guard_plan())),
        Err(error) => assert!(!error.to_string().contains(['\n', '\r', '\0']), "{error:?}"),
    }
});
