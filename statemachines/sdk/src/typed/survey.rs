//! Finds the parts of a value that postcard or JSON would not bring back.

use serde::ser::{self, Serialize};
use serde_json::Error;

/// What a value contains.
#[derive(Default)]
pub(super) struct Survey {
    /// A field that `skip_serializing_if` has left out. Postcard would read the next one for it.
    pub(super) skipped: Option<&'static str>,
    /// NaN or an infinity, for which JSON has `null`.
    pub(super) has_odd_float: bool,
    /// `Some(None)` or `Some(())`, which come back from JSON as `None`.
    pub(super) has_some_null: bool,
    /// A variant that is not the first one. `#[serde(skip)]` before it changes its number.
    pub(super) has_later_variant: bool,
}

impl Survey {
    pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Survey {
        let mut survey = Survey::default();
        let _reported_by_the_encoder = value.serialize(&mut survey);
        survey
    }

    fn variant(&mut self, number: u32) -> Result<&mut Survey, Error> {
        self.has_later_variant |= number > 0;
        Ok(self)
    }
}

/// Whether JSON has `null` for the value.
type IsNull = Result<bool, Error>;
type Name = &'static str;

macro_rules! plain {
    ($is_null:literal: $($method:ident($($argument:ty)?))*) => {$(
        fn $method(self $(, _: $argument)?) -> IsNull {
            Ok($is_null)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self $(, _: $argument)*) -> Result<Self, Error> {
            Ok(self)
        }
    )*};
}

impl ser::Serializer for &mut Survey {
    type Ok = bool;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    plain! { true: serialize_none() serialize_unit() serialize_unit_struct(Name) }
    plain! {
        false: serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u128(u128) serialize_i128(i128)
    }
    containers! {
        serialize_seq(Option<usize>) serialize_map(Option<usize>) serialize_tuple(usize)
        serialize_tuple_struct(Name, usize) serialize_struct(Name, usize)
    }

    fn serialize_f32(self, number: f32) -> IsNull {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> IsNull {
        self.has_odd_float |= !number.is_finite();
        Ok(false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> IsNull {
        value.serialize(&mut *self).inspect(|is_null| self.has_some_null |= is_null)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> IsNull {
        value.serialize(self)
    }

    fn serialize_unit_variant(self, _: Name, number: u32, _: Name) -> IsNull {
        self.variant(number).map(|_| false)
    }

    fn serialize_newtype_variant<T>(self, _: Name, number: u32, _: Name, value: &T) -> IsNull
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.variant(number)?).map(|_| false)
    }

    fn serialize_tuple_variant(self, _: Name, n: u32, _: Name, _: usize) -> Result<Self, Error> {
        self.variant(n)
    }

    fn serialize_struct_variant(self, _: Name, n: u32, _: Name, _: usize) -> Result<Self, Error> {
        self.variant(n)
    }
}

macro_rules! parts {
    ($($kind:ident: $($method:ident($($name:ty)?))* $(, $skip:ident)?;)*) => {$(
        impl ser::$kind for &mut Survey {
            type Ok = bool;
            type Error = Error;

            $(fn $method<T>(&mut self, $(_: $name,)? value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                value.serialize(&mut **self).map(drop)
            })*

            $(fn $skip(&mut self, name: Name) -> Result<(), Error> {
                self.skipped = Some(name);
                Ok(())
            })?

            fn end(self) -> IsNull {
                Ok(false)
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(Name), skip_field;
    SerializeStructVariant: serialize_field(Name), skip_field;
}
