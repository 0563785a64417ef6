//! The TOML representation of scenario types. Serialization and deserialization are derived with
//! serde, using these rules to keep the files flat:
//!
//! - An enum field becomes a key whose value is the variant name, and the variant's fields become
//!   sibling keys: `fault = "crash"`, `process = "node"`.
//! - A newtype variant becomes a key itself: `sides = [...]`.
//! - A field that is renamed to `*` has no key. Its own fields are merged into the enclosing table.
//! - Some variants have aliases, which are listed by [`values::names_of`]. One of the variant's
//!   fields records which alias was used. That field is renamed to match the enum's key.
//! - A duration is a string such as `"1.5s"`.
//!
//! serde's own `tag` and `flatten` attributes would produce the same files. However, they ignore
//! unknown keys, and their error messages do not identify the offending key.

mod duration;
mod error;
mod reader;
pub(super) mod values;
mod writer;

pub use duration::{parse_duration, write_duration};
pub use error::BadInput;
pub(super) use error::Wrong;
pub(super) use reader::from_table;
pub(super) use writer::{to_table, without_needless_keys};

/// The name of a field that has no key.
const INLINE: &str = "*";
