//! Finds what JSON cannot represent. serde_json writes NaN and infinity as `null`, so the receiver would get another value.

use std::fmt::{self, Display};

use serde::Serialize;
use serde::ser::{
    Error as SerError, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use crate::errors::Error;

/// The error names the place of the value, for example `result['scores'][2]`. `name` is what it calls the whole value.
pub(crate) fn check<T: Serialize + ?Sized>(value: &T, name: &str) -> Result<(), Error> {
    value
        .serialize(Finder)
        .map_err(|Problem { place, reason }| {
            Error::invalid_request(format_args!(
                "JSON cannot represent {reason} ({name}{place})"
            ))
        })
}

#[derive(Debug)]
struct Problem {
    place: String,
    reason: String,
}

impl Problem {
    fn inside(self, place: impl Display) -> Self {
        Self {
            place: format!("[{place}]{}", self.place),
            ..self
        }
    }
}

impl Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.reason)
    }
}

impl std::error::Error for Problem {}

impl SerError for Problem {
    fn custom<T: Display>(reason: T) -> Self {
        Self {
            place: String::new(),
            reason: format!("the value: {reason}"),
        }
    }
}

type Checked = Result<(), Problem>;

/// Visits a value, and writes nothing.
struct Finder;

/// The items of a value: their number so far, and the latest key of a map.
#[derive(Default)]
struct Items {
    count: usize,
    key: String,
}

impl Items {
    fn next<T: Serialize + ?Sized>(&mut self, value: &T) -> Checked {
        self.count += 1;
        value
            .serialize(Finder)
            .map_err(|problem| problem.inside(self.count - 1))
    }
}

fn field<T: Serialize + ?Sized>(name: &str, value: &T) -> Checked {
    value
        .serialize(Finder)
        .map_err(|problem| problem.inside(format_args!("'{name}'")))
}

fn finite(number: f64) -> Checked {
    if number.is_finite() {
        Ok(())
    } else {
        Err(Problem {
            place: String::new(),
            reason: number.to_string(),
        })
    }
}

macro_rules! exact {
    ($($name:ident: $kind:ty),*) => {
        $(fn $name(self, _: $kind) -> Checked { Ok(()) })*
    };
}

impl Serializer for Finder {
    type Ok = ();
    type Error = Problem;
    type SerializeSeq = Items;
    type SerializeTuple = Items;
    type SerializeTupleStruct = Items;
    type SerializeTupleVariant = Items;
    type SerializeMap = Items;
    type SerializeStruct = Items;
    type SerializeStructVariant = Items;

    exact! {
        serialize_bool: bool, serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128,
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128,
        serialize_char: char, serialize_str: &str, serialize_bytes: &[u8], serialize_unit_struct: &'static str
    }

    fn serialize_f32(self, number: f32) -> Checked {
        finite(number.into())
    }

    fn serialize_f64(self, number: f64) -> Checked {
        finite(number)
    }

    fn serialize_none(self) -> Checked {
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Checked {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Checked {
        Ok(())
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, _: &'static str) -> Checked {
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Checked {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Checked {
        field(variant, value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Items, Problem> {
        Ok(Items::default())
    }

    fn serialize_tuple(self, _: usize) -> Result<Items, Problem> {
        Ok(Items::default())
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Items, Problem> {
        Ok(Items::default())
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Items, Problem> {
        Ok(Items::default())
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Items, Problem> {
        Ok(Items::default())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Items, Problem> {
        Ok(Items::default())
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Items, Problem> {
        Ok(Items::default())
    }
}

macro_rules! lists {
    ($($kind:ident $method:ident),*) => {$(
        impl $kind for Items {
            type Ok = ();
            type Error = Problem;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Checked {
                self.next(value)
            }

            fn end(self) -> Checked {
                Ok(())
            }
        }
    )*};
}

lists! {
    SerializeSeq serialize_element, SerializeTuple serialize_element, SerializeTupleStruct serialize_field,
    SerializeTupleVariant serialize_field
}

macro_rules! structs {
    ($($kind:ident),*) => {$(
        impl $kind for Items {
            type Ok = ();
            type Error = Problem;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Checked {
                field(name, value)
            }

            fn end(self) -> Checked {
                Ok(())
            }
        }
    )*};
}

structs! { SerializeStruct, SerializeStructVariant }

impl SerializeMap for Items {
    type Ok = ();
    type Error = Problem;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Checked {
        self.key = serde_json::to_string(key)
            .unwrap_or_default()
            .trim_matches('"')
            .into();
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Checked {
        field(&self.key, value)
    }

    fn end(self) -> Checked {
        Ok(())
    }
}
