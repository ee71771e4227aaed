//! Asks a type about one of its parts. A deserializer leads the type's `Deserialize` to that part,
//! and ends there with the finding as its error. So it needs no valid values for the other fields.

use std::any::type_name;
use std::fmt;

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};

use crate::typed::row;

pub(super) type Names = &'static [&'static str];

/// The way from a value to one of its parts.
pub(super) enum Step {
    /// A field or a variant.
    Name(&'static str),
    /// The element that follows so many others, which have these bytes.
    After(usize, Vec<u8>),
}

#[derive(Clone, Copy)]
pub(super) enum Question<'a> {
    Shape,
    /// Whether these bytes are a value of the part.
    Accepts(&'a [u8]),
    /// Which field or variant the last name stands for.
    Identity,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    Plain(&'static str),
    Option,
    List,
    Map,
    Tuple(usize),
    Struct(Names),
    Enum(Names),
    /// The type wants to see the data before it decides, which postcard does not allow.
    Any,
}

#[derive(Debug)]
pub(super) enum Finding {
    /// With the name of the type that reads the part.
    Shape(Shape, &'static str),
    Accepted,
    Identity(String),
    Nothing,
}

pub(super) fn ask<T: DeserializeOwned>(path: &[Step], question: Question<'_>) -> Finding {
    Probe { path, question }.enter(std::marker::PhantomData::<T>).err().unwrap_or(Finding::Nothing)
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the type is being described")
    }
}

impl std::error::Error for Finding {}

impl de::Error for Finding {
    fn custom<T>(_: T) -> Finding {
        Finding::Nothing
    }
}

type Found<T> = Result<T, Finding>;

#[derive(Clone, Copy)]
struct Probe<'a> {
    path: &'a [Step],
    question: Question<'a>,
}

impl<'a> Probe<'a> {
    fn enter<S: DeserializeSeed<'a>>(self, seed: S) -> Found<S::Value> {
        let ([], Question::Accepts(mut bytes)) = (self.path, self.question) else {
            return seed.deserialize(self);
        };
        Err(row::take(seed, &mut bytes).map_or(Finding::Nothing, |_| Finding::Accepted))
    }

    /// Takes the next step, or reports the shape at the end of the path.
    fn parts<V: Visitor<'a>>(self, shape: Shape) -> Found<Parts<'a>> {
        let here = Finding::Shape(shape, type_name::<(V, V::Value)>());
        let (step, path) = self.path.split_first().ok_or(here)?;
        let inner = Probe { path, ..self };
        Ok(match step {
            Step::Name(name) => Parts { inner, name: Some(name), before: 0, bytes: &[] },
            Step::After(before, bytes) => Parts { inner, name: None, before: *before, bytes },
        })
    }
}

macro_rules! shapes {
    ($($method:ident($($argument:ident: $kind:ty),*) $visit:ident $shape:expr;)*) => {$(
        fn $method<V: Visitor<'a>>(self, $($argument: $kind,)* visitor: V) -> Found<V::Value> {
            visitor.$visit(self.parts::<V>($shape)?)
        }
    )*};
}

macro_rules! plain {
    ($($method:ident $name:literal)*) => {$(
        fn $method<V: Visitor<'a>>(self, _: V) -> Found<V::Value> {
            Err(Finding::Shape(Shape::Plain($name), ""))
        }
    )*};
}

impl<'a> Deserializer<'a> for Probe<'a> {
    type Error = Finding;

    plain! {
        deserialize_unit "unit" deserialize_bool "bool" deserialize_f32 "f32" deserialize_f64 "f64"
        deserialize_u8 "u8" deserialize_u16 "u16" deserialize_u32 "u32" deserialize_u64 "u64"
        deserialize_i8 "i8" deserialize_i16 "i16" deserialize_i32 "i32" deserialize_i64 "i64"
        deserialize_u128 "u128" deserialize_i128 "i128" deserialize_char "char"
        deserialize_str "string" deserialize_string "string"
        deserialize_bytes "bytes" deserialize_byte_buf "bytes"
    }
    shapes! {
        deserialize_seq() visit_seq Shape::List;
        deserialize_map() visit_map Shape::Map;
        deserialize_tuple(size: usize) visit_seq Shape::Tuple(size);
        deserialize_tuple_struct(_name: &str, size: usize) visit_seq Shape::Tuple(size);
        deserialize_struct(_name: &str, names: Names) visit_map Shape::Struct(names);
        deserialize_enum(_name: &str, names: Names) visit_enum Shape::Enum(names);
    }
    serde::forward_to_deserialize_any! { <V: Visitor<'a>> identifier ignored_any }

    fn deserialize_any<V: Visitor<'a>>(self, _: V) -> Found<V::Value> {
        Err(Finding::Shape(Shape::Any, type_name::<V::Value>()))
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Found<V::Value> {
        self.parts::<V>(Shape::Option)?.inner.enter(Present(visitor))
    }

    fn deserialize_unit_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Found<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Found<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The content of an option.
struct Present<V>(V);

impl<'a, V: Visitor<'a>> DeserializeSeed<'a> for Present<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(deserializer)
    }
}

/// Gives a container a name or some elements, and then the probe.
struct Parts<'a> {
    inner: Probe<'a>,
    name: Option<&'a str>,
    before: usize,
    bytes: &'a [u8],
}

impl<'a> Parts<'a> {
    fn next<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Found<S::Value> {
        if let Some(name) = self.name.take() {
            let member = seed.deserialize(StrDeserializer::<Finding>::new(name))?;
            // serde lists aliases like names. It reads both as a small enum.
            let is_asked = matches!(self.inner, Probe { path: [], question: Question::Identity });
            return match is_asked && size_of_val(&member) <= 2 {
                true => Err(Finding::Identity(format!("{:?}", std::mem::discriminant(&member)))),
                false => Ok(member),
            };
        }
        let Some(before) = self.before.checked_sub(1) else { return self.inner.enter(seed) };
        self.before = before;
        row::take(seed, &mut self.bytes).map_err(|_| Finding::Nothing)
    }
}

impl<'a> de::SeqAccess<'a> for Parts<'a> {
    type Error = Finding;

    fn next_element_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Found<Option<S::Value>> {
        self.next(seed).map(Some)
    }
}

impl<'a> de::MapAccess<'a> for Parts<'a> {
    type Error = Finding;

    fn next_key_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Found<Option<S::Value>> {
        self.next(seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Found<S::Value> {
        self.next(seed)
    }
}

impl<'a> de::EnumAccess<'a> for Parts<'a> {
    type Error = Finding;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'a>>(mut self, seed: S) -> Found<(S::Value, Probe<'a>)> {
        Ok((self.next(seed)?, self.inner))
    }
}

impl<'a> de::VariantAccess<'a> for Probe<'a> {
    type Error = Finding;

    shapes! {
        tuple_variant(size: usize) visit_seq Shape::Tuple(size);
        struct_variant(names: Names) visit_map Shape::Struct(names);
    }

    fn unit_variant(self) -> Found<()> {
        Err(Finding::Shape(Shape::Plain("unit"), ""))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Found<S::Value> {
        self.enter(seed)
    }
}
