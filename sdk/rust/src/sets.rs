//! Writes the items of a `HashSet` in a fixed order. Its own order differs in each run, so a replay
//! would not recognize a payload, an input or a question that contains it.
//!
//! reordered_subtasks.rs handles the sets that have become lists before the client sees them.

use std::any::type_name;
use std::collections::HashSet;
use std::fmt::Display;

use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant,
};
use serde::{Serialize, Serializer};

use crate::long_numbers;
use crate::rows::input_json;

/// A value whose sets are sorted, or a serializer that sorts them.
pub(crate) struct Sorted<T>(pub T);

impl<T: Serialize> Serialize for Sorted<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Sorted(serializer))
    }
}

/// Whether a collection is a `HashSet` with a random hasher. With another hasher, it keeps its order,
/// by which open tasks find their subtasks.
fn has_random_order<I: IntoIterator>() -> bool {
    let start = type_name::<&HashSet<()>>().split_inclusive('<').next();
    let Some(parameters) = start.and_then(|start| type_name::<I>().strip_prefix(start)) else {
        return false;
    };
    let item = type_name::<I::Item>().strip_prefix('&');
    parameters.strip_suffix('>') == item || parameters.ends_with("::RandomState>")
}

macro_rules! unchanged {
    ($($method:ident($($name:ident: $kind:ty),*);)*) => {$(
        fn $method(self, $($name: $kind),*) -> Result<S::Ok, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

macro_rules! containers {
    ($($container:ident $method:ident($($name:ident: $kind:ty),*);)*) => {$(
        type $container = Sorted<S::$container>;

        fn $method(self, $($name: $kind),*) -> Result<Self::$container, S::Error> {
            self.0.$method($($name),*).map(Sorted)
        }
    )*};
}

type Name = &'static str;

impl<S: Serializer> Serializer for Sorted<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<S::Ok, S::Error> {
        let items = items.into_iter().map(Sorted);
        if !has_random_order::<I>() {
            return self.0.collect_seq(items);
        }
        let mut items = Vec::from_iter(items);
        // An item that JSON cannot represent gets its error below.
        items.sort_by_cached_key(|item| {
            long_numbers::to_value(item)
                .ok()
                .map(|json| input_json(&json))
        });
        self.0.collect_seq(items)
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.collect_str(value)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.0.serialize_some(&Sorted(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0.serialize_newtype_struct(name, &Sorted(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.0
            .serialize_newtype_variant(name, index, variant, &Sorted(value))
    }

    unchanged! {
        serialize_i8(value: i8); serialize_i16(value: i16); serialize_i32(value: i32);
        serialize_i64(value: i64); serialize_i128(value: i128);
        serialize_u8(value: u8); serialize_u16(value: u16); serialize_u32(value: u32);
        serialize_u64(value: u64); serialize_u128(value: u128);
        serialize_f32(value: f32); serialize_f64(value: f64); serialize_bool(value: bool);
        serialize_char(value: char); serialize_str(value: &str); serialize_bytes(value: &[u8]);
        serialize_none(); serialize_unit(); serialize_unit_struct(name: Name);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    containers! {
        SerializeSeq serialize_seq(count: Option<usize>);
        SerializeMap serialize_map(count: Option<usize>);
        SerializeTuple serialize_tuple(count: usize);
        SerializeStruct serialize_struct(name: Name, count: usize);
        SerializeTupleStruct serialize_tuple_struct(name: Name, count: usize);
        SerializeTupleVariant
            serialize_tuple_variant(name: Name, index: u32, variant: Name, count: usize);
        SerializeStructVariant
            serialize_struct_variant(name: Name, index: u32, variant: Name, count: usize);
    }
}

macro_rules! parts {
    ($($container:ident $($method:ident($($name:ident)?))*;)*) => {$(
        impl<S: $container> $container for Sorted<S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T>(&mut self, $($name: Name,)? value: &T) -> Result<(), S::Error>
            where
                T: Serialize + ?Sized,
            {
                self.0.$method($($name,)? &Sorted(value))
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

parts! {
    SerializeSeq serialize_element();
    SerializeMap serialize_key() serialize_value();
    SerializeTuple serialize_element();
    SerializeStruct serialize_field(name);
    SerializeTupleStruct serialize_field();
    SerializeTupleVariant serialize_field();
    SerializeStructVariant serialize_field(name);
}
