//! The TOML representation of scenario types. Serialisation and deserialisation are derived with
//! serde, using these rules to keep the files flat:
//!
//! - An enum field becomes a key whose value is the variant name, and the variant's fields become
//!   sibling keys: `fault = "crash"`, `process = "node"`.
//! - A newtype variant becomes a key itself: `sides = [...]`.
//! - A field that is renamed to `*` has no key. Its own fields are merged into the enclosing table.
//! - Some variants have several names in a file, and one of their fields tells these names apart.
//!   That field is renamed to the same key, and [`values::names_of`] lists the names.
//! - A duration is a string such as `"1.5s"`.
//!
//! serde's own `tag` and `flatten` would give the same files, but their errors do not name the key,
//! and they ignore unknown keys.

mod duration;
mod error;
mod reader;
pub(super) mod values;
mod writer;

pub use duration::{parse_duration, write_duration};
pub use error::BadInput;
pub(super) use error::Wrong;
pub(super) use reader::from_table;
pub(super) use writer::to_table;

/// The name of a field that has no key.
const INLINE: &str = "*";
