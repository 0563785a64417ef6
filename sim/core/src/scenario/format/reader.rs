//! Deserializes a TOML table using the parent module's rules. Unknown keys are rejected, and every
//! error includes the path of the offending value.
//!
//! The generic functions are compiled once for each type that is read, so they are kept small.

use std::cell::RefCell;
use std::iter::Peekable;

use itertools::Itertools;
use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use toml::{Table, Value};

use super::values::names_of;
use super::{INLINE, Wrong, parse_duration};

/// Reads a `T` from all keys of the table.
pub(in crate::scenario) fn from_table<T: DeserializeOwned>(table: Table) -> Result<T, Wrong> {
    let value = Value::Table(table);
    T::deserialize(Reader { key: "", value: &value, around: &value, asked: &RefCell::default() })
}

/// One value of the file.
#[derive(Clone, Copy)]
struct Reader<'a> {
    key: &'a str,
    value: &'a Value,
    /// The table that has the key.
    around: &'a Value,
    /// The keys for which fields have asked in that table.
    asked: &'a RefCell<Vec<&'static str>>,
}

/// The values of a table or a list, each with its key or index.
struct Entries<'a>(Peekable<std::vec::IntoIter<(String, Reader<'a>)>>);

impl<'a> Reader<'a> {
    fn must_be<T>(self, kind: &str, found: Option<T>) -> Result<T, Wrong> {
        found.ok_or_else(|| Wrong::at("", format!("`{}` must be {kind}", self.key)))
    }

    fn text(self) -> Result<&'a str, Wrong> {
        self.must_be("a text in quotation marks", self.value.as_str())
    }

    fn integer<T: TryFrom<i64>>(self, kind: &str) -> Result<T, Wrong> {
        self.must_be(kind, self.value.as_integer().and_then(|number| number.try_into().ok()))
    }

    /// The values of those fields that the table around this value has.
    fn fields(self, fields: &'static [&'static str]) -> Entries<'a> {
        self.asked.borrow_mut().extend(fields.iter().filter(|key| **key != INLINE));
        let entries = fields.iter().filter_map(|&key| {
            let value = if key == INLINE { self.around } else { self.around.get(key)? };
            Some((key.to_owned(), Reader { key, value, ..self }))
        });
        Entries::of(entries.collect())
    }

    fn check_all_keys_were_asked_for(self) -> Result<(), Wrong> {
        let asked = self.asked.borrow();
        let mut keys = self.around.as_table().into_iter().flat_map(Table::keys);
        let unknown = keys.find(|key| !asked.contains(&key.as_str()));
        unknown.map_or(Ok(()), |key| Err(Wrong::unknown_key(key, &asked)))
    }

    /// The variant of the enum `of` that this value names.
    fn variant(self, of: &str, variants: &'static [&'static str]) -> Result<&'a str, Wrong> {
        if variants.contains(&self.key) && self.value.is_array() {
            return Ok(self.key);
        }
        let name = self.text()?;
        let found = variants.iter().find(|variant| names_of(of, variant).contains(&name));
        found.copied().ok_or_else(|| {
            let names = variants.iter().flat_map(|variant| names_of(of, variant)).join(", ");
            Wrong::at("", format!("unknown {} {name:?}; expected one of {names}", self.key))
        })
    }
}

impl<'de> Deserializer<'de> for Reader<'_> {
    type Error = Wrong;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        self.value.clone().deserialize_any(visitor).map_err(|error| Wrong::custom(error.message()))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 u8 u16 f32 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct identifier ignored_any
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_bool(self.must_be("true or false", self.value.as_bool())?)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_i64(self.integer("an integer")?)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_u32(self.integer("an integer that is neither negative nor huge")?)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_u64(self.integer("an integer that is not negative")?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        let whole = self.value.as_integer().map(|number| number as f64);
        visitor.visit_f64(self.must_be("a number", self.value.as_float().or(whole))?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_seq(Entries::of_list(self)?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        visitor.visit_map(Entries::of_table(self)?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        if name == "Duration" {
            let span = parse_duration(self.text()?).map_err(Wrong::custom)?;
            let parts = [span.as_secs(), span.subsec_nanos().into()];
            return visitor.visit_seq(SeqDeserializer::new(parts.into_iter()));
        }
        if self.key == INLINE {
            return visitor.visit_map(self.fields(fields));
        }
        self.must_be("a table", self.value.as_table())?;
        let inside = Reader { around: self.value, asked: &RefCell::default(), ..self };
        let value = visitor.visit_map(inside.fields(fields))?;
        inside.check_all_keys_were_asked_for()?;
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        visitor.visit_enum(Variant(self.variant(name, variants)?, self))
    }
}

/// The name of a variant, and the value that named it.
struct Variant<'a>(&'a str, Reader<'a>);

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Wrong;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Wrong> {
        Ok((seed.deserialize(StrDeserializer::<Wrong>::new(self.0))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Wrong;

    fn unit_variant(self) -> Result<(), Wrong> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Wrong> {
        seed.deserialize(self.1)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Wrong> {
        self.1.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        visitor.visit_map(self.1.fields(fields))
    }
}

impl<'a> Entries<'a> {
    fn of(entries: Vec<(String, Reader<'a>)>) -> Self {
        Self(entries.into_iter().peekable())
    }

    fn of_list(list: Reader<'a>) -> Result<Self, Wrong> {
        let values = list.must_be("a list", list.value.as_array())?.iter().enumerate();
        Ok(Self::of(values.map(|(at, value)| (at.to_string(), Reader { value, ..list })).collect()))
    }

    fn of_table(table: Reader<'a>) -> Result<Self, Wrong> {
        let values = table.must_be("a table", table.value.as_table())?.iter();
        let entries = values.map(|(key, value)| (key.clone(), Reader { key, value, ..table }));
        Ok(Self::of(entries.collect()))
    }
}

impl<'de> SeqAccess<'de> for Entries<'_> {
    type Error = Wrong;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Wrong> {
        let Some((step, reader)) = self.0.next() else { return Ok(None) };
        seed.deserialize(reader).map(Some).map_err(|wrong| wrong.within(&step))
    }
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Wrong;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Wrong> {
        self.0.peek().map(|(key, _)| seed.deserialize(StrDeserializer::new(key))).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Wrong> {
        Ok(self.next_element_seed(seed)?.expect("serde asks for a value only after its key"))
    }
}
