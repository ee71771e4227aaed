//! The value of a row as bytes: postcard, in which the last fields of a struct may be missing.

use serde::de::{DeserializeOwned, DeserializeSeed, SeqAccess, Visitor};
use serde::{Deserializer, Serialize};

use super::encoding::{Malformed, from_postcard};
use super::survey::Survey;

/// Encodes a value, unless it would not come back.
pub(super) fn encode<V: Serialize + DeserializeOwned>(value: &V) -> Result<Vec<u8>, String> {
    const REMEDY: &str = "a row cannot use the serde attributes untagged, tag, flatten, \
        skip_serializing or skip_deserializing, or skip a variant before others";
    let survey = Survey::of(value);
    if let Some(field) = survey.skipped {
        return Err(format!("the field {field:?} is left out; remove its skip_serializing_if"));
    }
    let write = |value| postcard::to_allocvec(value).map_err(|why| format!("{why}; {REMEDY}"));
    let bytes = write(value)?;
    let read: V = from_postcard(&bytes).map_err(|why| format!("{why}; {REMEDY}"))?;
    if survey.has_later_variant {
        // A hash map comes back in another order.
        let sum = |bytes: &[u8]| bytes.iter().copied().map(u64::from).sum::<u64>();
        if sum(&write(&read)?) != sum(&bytes) {
            return Err(format!("it comes back as another value; {REMEDY}"));
        }
    }
    Ok(bytes)
}

pub(super) fn decode<V: DeserializeOwned>(bytes: &[u8]) -> Result<V, Malformed> {
    from_postcard(bytes).or_else(|why| fields_of(bytes).map(|(value, _)| value).ok_or(why))
}

/// Decodes a struct, with defaults for the fields after the end of the bytes. Also returns the
/// bytes of each stored field.
pub(super) fn fields_of<V: DeserializeOwned>(bytes: &[u8]) -> Option<(V, Vec<&[u8]>)> {
    let mut fields = Fields { rest: bytes, read: Vec::new() };
    let value = V::deserialize(&mut fields).ok()?;
    fields.rest.is_empty().then_some((value, fields.read))
}

/// Decodes the next value in `bytes`, and removes it.
pub(super) fn take<'de, S: DeserializeSeed<'de>>(
    seed: S,
    bytes: &mut &'de [u8],
) -> postcard::Result<S::Value> {
    let mut decoder = postcard::Deserializer::from_bytes(bytes);
    let value = seed.deserialize(&mut decoder)?;
    *bytes = decoder.finalize()?;
    Ok(value)
}

struct Fields<'de> {
    rest: &'de [u8],
    read: Vec<&'de [u8]>,
}

impl<'de> Deserializer<'de> for &mut Fields<'de> {
    type Error = postcard::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> postcard::Result<V::Value> {
        Err(postcard::Error::DeserializeUnexpectedEnd)
    }

    fn deserialize_newtype_struct<V>(self, _: &str, visitor: V) -> postcard::Result<V::Value>
    where
        V: Visitor<'de>,
    {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V>(self, _: &str, _: &[&str], visitor: V) -> postcard::Result<V::Value>
    where
        V: Visitor<'de>,
    {
        visitor.visit_seq(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for Fields<'de> {
    type Error = postcard::Error;

    fn next_element_seed<S>(&mut self, seed: S) -> postcard::Result<Option<S::Value>>
    where
        S: DeserializeSeed<'de>,
    {
        let before = self.rest;
        match take(seed, &mut self.rest) {
            // A field without bytes can be read even at the end.
            Err(_) if before.is_empty() => Ok(None),
            value => {
                self.read.push(&before[..before.len() - self.rest.len()]);
                value.map(Some)
            }
        }
    }
}
