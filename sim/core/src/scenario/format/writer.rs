//! Serializes a value as TOML, flattening serde's nested tables according to the parent module's
//! rules.

#![allow(clippy::wildcard_enum_match_arm, reason = "all other values stay as they are")]

use std::time::Duration;

use serde::Serialize;
use toml::{Table, Value};

use super::{INLINE, write_duration};

/// The keys of those enums whose variants have fields.
const ENUMS: [&str; 3] = ["fault", "shape", "request"];

/// The table from which `from_table` reads the same value.
pub(in crate::scenario) fn to_table(value: &impl Serialize) -> Table {
    let Ok(Value::Table(nested)) = Value::try_from(value) else {
        unreachable!("a plan is a struct, and its numbers come from TOML files");
    };
    flat_table(nested)
}

/// Removes every key without which the file still `is_same`, except for the `kept` ones.
pub(in crate::scenario) fn without_needless_keys(
    mut file: Table,
    kept: &[&str],
    is_same: impl Fn(&Table) -> bool,
) -> Table {
    let mut places = Vec::new();
    for (key, value) in file.iter().filter(|(key, _)| !kept.contains(&key.as_str())) {
        for (index, table) in tables_in(&mut value.clone()).into_iter().enumerate() {
            places.extend(table.keys().map(|inner| (key.clone(), Some((index, inner.clone())))));
        }
        places.push((key.clone(), None));
    }
    for (key, inner) in places {
        let mut shorter = file.clone();
        match inner {
            Some((index, inner)) => tables_in(&mut shorter[&key])[index].remove(&inner),
            None => shorter.remove(&key),
        };
        if is_same(&shorter) {
            file = shorter;
        }
    }
    file
}

/// A table itself, or the tables in a list.
fn tables_in(value: &mut Value) -> Vec<&mut Table> {
    match value {
        Value::Table(table) => vec![table],
        Value::Array(list) => list.iter_mut().filter_map(Value::as_table_mut).collect(),
        _ => Vec::new(),
    }
}

fn flat_table(nested: Table) -> Table {
    let mut flat = Table::new();
    for (key, value) in nested {
        match value {
            Value::Table(fields) if key == INLINE => flat.extend(flat_table(fields)),
            Value::Table(variant) if ENUMS.contains(&key.as_str()) => {
                let (name, content) = variant.into_iter().next().expect("an enum has a variant");
                if let Value::Table(fields) = content {
                    flat.insert(key, name.into());
                    // One of the fields may replace the name.
                    flat.extend(flat_table(fields));
                } else {
                    flat.insert(name, content);
                }
            }
            value => flat.extend([(key, flat_value(value))]),
        }
    }
    flat
}

fn flat_value(value: Value) -> Value {
    let number = |key| value.get(key)?.as_integer().map(i64::unsigned_abs);
    if let (Some(secs), Some(nanos)) = (number("secs"), number("nanos")) {
        return write_duration(Duration::from_secs(secs) + Duration::from_nanos(nanos)).into();
    }
    match value {
        Value::Array(list) => Value::Array(list.into_iter().map(flat_value).collect()),
        Value::Table(table) => Value::Table(flat_table(table)),
        other => other,
    }
}
