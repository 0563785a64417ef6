//! How the types of this module look in a TOML file. serde derives both directions from the types,
//! and these rules keep the files flat:
//!
//! - A field with an enum is a key with the variant's name. The variant's fields are keys beside
//!   it: `fault = "crash"`, `process = "node"`.
//! - A variant that holds one value without a name is a key itself: `sides = [...]`.
//! - A field that is renamed to `*` has no key. Its own fields are keys of the table around it.
//! - Some variants have several names in a file, and one of their fields tells these names apart.
//!   That field is renamed to the same key, and [`values::names_of`] lists the names.
//! - A duration is a text such as `"1.5s"`.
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
