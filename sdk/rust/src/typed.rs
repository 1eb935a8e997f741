//! Converts JSON to a type of the program, or names the field that does not fit. serde_json alone
//! would round a wide integer to a float, and its errors have no place.
//!
//! It also reads two habits of other languages: Go's null for an empty list or map, and the name of
//! a zone behind a time of Java.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::{self, Display};
use std::iter::Enumerate;
use std::ptr;
use std::slice;
use std::str::FromStr;

use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer};
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Map, Value, map};

use crate::long_numbers::{self, digits_of, must_be_exact, significant_digits};
use crate::spellings::{Gap, hidden_gaps};

const FLOAT_CHARS_MAX: usize = 7; // an `f32` keeps every integer of this length

/// Converts a value, which can have long numbers.
pub(crate) fn from_value<T: DeserializeOwned>(value: &Value) -> Result<T, Misfit> {
    let (result, gaps) = read(value);
    if result.is_ok() {
        gaps.iter().for_each(Gap::warn_of_other_spellings);
    }
    result
}

/// Like `from_value`. It also returns the objects that lack a field beside an unknown key.
pub(crate) fn read<T: DeserializeOwned>(value: &Value) -> (Result<T, Misfit>, Vec<Gap<'_>>) {
    let (result, mut seen) = read_with(value, HashMap::new());
    if result.is_ok() {
        seen.gaps.extend(hidden_gaps::<T>(value, &seen.opaque));
    }
    (result, seen.gaps)
}

/// A further entry of one object, which the reader adds at its end.
#[derive(Clone, Copy)]
pub(crate) struct AddedEntry<'a> {
    pub object: &'a Map<String, Value>,
    pub key: &'a str,
    pub value: &'a Value,
}

/// The first field that these entries fill a second time. Only so does serde show which keys it uses.
pub(crate) fn duplicate_with<'a, T: DeserializeOwned>(
    value: &'a Value,
    entries: impl IntoIterator<Item = AddedEntry<'a>>,
) -> Option<&'static str> {
    let mut added = AddedEntries::new();
    for entry in entries {
        added
            .entry(ptr::from_ref(entry.object))
            .or_default()
            .push(entry);
    }
    read_with::<T>(value, added).0.err()?.duplicate
}

/// By the address of their object.
type AddedEntries<'a> = HashMap<*const Map<String, Value>, Vec<AddedEntry<'a>>>;

fn read_with<'a, T: DeserializeOwned>(
    value: &'a Value,
    added: AddedEntries<'a>,
) -> (Result<T, Misfit>, Seen<'a>) {
    // A visitor can be used only once, so each type that refuses a zone costs another pass.
    let mut pass = Pass {
        added,
        ..Pass::default()
    };
    loop {
        let result = T::deserialize(Reader {
            value,
            pass: &pass,
            is_added: false,
        });
        match (result, pass.seen.take()) {
            (
                Err(Misfit {
                    refuses_zone: Some(visitor),
                    ..
                }),
                _,
            ) => pass.zoneless.push(visitor),
            result => return result,
        }
    }
}

/// Converts JSON. The direct result has priority, because only it keeps the order of fields.
pub(crate) fn from_slice<T: DeserializeOwned>(json: &[u8]) -> Result<T, Misfit> {
    let direct = serde_json::from_slice(json).map_err(Misfit::custom);
    let mut at_risk = long_numbers::long_or_scaled(json, FLOAT_CHARS_MAX);
    let needs_check = must_be_exact() && at_risk.next().is_some();
    let may_have_struct = typeid::of::<T>() != typeid::of::<Value>() && json.contains(&b'{');
    if direct.is_ok() && !needs_check && !may_have_struct {
        return direct;
    }
    let Ok(value) = long_numbers::parse(json) else {
        return direct;
    };
    let checked = from_value(&value); // It also warns of other spellings.
    if direct.is_ok() && !needs_check {
        return direct;
    }
    Ok(direct.unwrap_or(checked?))
}

/// Why a value does not fit its type, and where.
#[derive(Debug)]
pub(crate) struct Misfit {
    reason: String,
    place: String,
    refuses_zone: Option<&'static str>, // the type of the visitor
    duplicate: Option<&'static str>,    // the field that has come twice
}

impl Misfit {
    fn inside(mut self, place: impl Display) -> Self {
        self.place = format!("{place}{}", self.place);
        self
    }

    fn changed(number: &str, target: &str) -> Self {
        Self::custom(format_args!("{target} cannot hold the number {number:.60}"))
    }
}

impl Display for Misfit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place.as_str() {
            "" => formatter.write_str(&self.reason),
            place => write!(formatter, "{} at ${place}", self.reason),
        }
    }
}

impl std::error::Error for Misfit {}

impl de::Error for Misfit {
    fn custom<T: Display>(reason: T) -> Self {
        Self {
            reason: reason.to_string(),
            place: String::new(),
            refuses_zone: None,
            duplicate: None,
        }
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self {
            duplicate: Some(field),
            ..Self::custom(format_args!("duplicate field `{field}`"))
        }
    }
}

/// What the readers of all parts of a value share.
#[derive(Default)]
struct Pass<'a> {
    zoneless: Vec<&'static str>, // the visitors that get a time without the name of its zone
    added: AddedEntries<'a>,
    seen: RefCell<Seen<'a>>,
}

/// The objects in which a key may have missed its field.
#[derive(Default)]
struct Seen<'a> {
    gaps: Vec<Gap<'a>>,
    /// Their types have not named their fields.
    opaque: Vec<&'a Map<String, Value>>,
}

#[derive(Clone, Copy)]
struct Reader<'a, 'p> {
    value: &'a Value,
    pass: &'p Pass<'a>,
    is_added: bool, // An added value gets no further entries, which would multiply at each depth.
}

impl<'a, 'p> Reader<'a, 'p> {
    fn number(self) -> Option<String> {
        match self.value {
            Value::Number(number) => Some(number.to_string()),
            other => digits_of(other).map(Into::into),
        }
    }

    fn visit_text<V: Visitor<'a>>(self, text: &'a str, visitor: V) -> Result<V::Value, Misfit> {
        match without_zone(text) {
            None => visitor.visit_borrowed_str(text),
            Some(time) if self.pass.zoneless.contains(&type_name::<V>()) => {
                visitor.visit_borrowed_str(time)
            }
            Some(_) => visitor.visit_borrowed_str(text).map_err(|misfit| Misfit {
                refuses_zone: Some(type_name::<V>()),
                ..misfit
            }),
        }
    }

    fn visit_items<V: Visitor<'a>>(
        self,
        items: &'a [Value],
        visitor: V,
    ) -> Result<V::Value, Misfit> {
        let mut access = Items(self, items.iter().enumerate());
        let result = visitor.visit_seq(&mut access)?;
        if access.1.next().is_some() {
            return Err(Misfit::invalid_length(items.len(), &"fewer elements"));
        }
        Ok(result)
    }

    fn fields(self, fields: &'a Map<String, Value>) -> Fields<'a, 'p> {
        let added = self.pass.added.get(&ptr::from_ref(fields));
        Fields {
            added: added
                .filter(|_| !self.is_added)
                .map(|entries| entries.iter())
                .unwrap_or_default(),
            owner: self,
            rest: fields.iter(),
            current: None,
        }
    }
}

/// Whether a type is known to be a map, whose keys need no further pass.
fn takes_all_keys<T>() -> bool {
    ["std::collections::", "alloc::collections::", "serde_json::"]
        .iter()
        .any(|module| type_name::<T>().starts_with(module))
}

/// The start of a text such as `2027-01-04T09:30:00+01:00[Europe/Berlin]`.
fn without_zone(text: &str) -> Option<&str> {
    let (time, _) = text.strip_suffix(']')?.split_once('[')?;
    let is_time =
        time.contains('T') && time.bytes().all(|each| b"0123456789-+:.TZ".contains(&each));
    is_time.then_some(time)
}

/// The nearest float. On request, it must be finite, and keep the whole digits of an id or an amount.
fn nearest<F: FromStr + Display + Copy + Into<f64>>(number: &str, exact_bits: u32) -> Option<F> {
    let float: F = number.parse().ok()?;
    let size = float.into().abs();
    if size == 0.0 {
        let is_zero = significant_digits(number).is_empty();
        return (is_zero || !must_be_exact()).then_some(float);
    }
    let is_at_risk = size >= f64::from(exact_bits).exp2() && !number.contains(['e', 'E']);
    let prints_again = || {
        // The second form is how a `Value` stores an `f32`, and the third how JavaScript sends it.
        significant_digits(&float.to_string()) == significant_digits(number)
            || Value::from(float.into()).to_string().as_str() == number
            || format!("{float:.0}") == number
    };
    let fits = size.is_finite() && (!is_at_risk || prints_again());
    (fits || !must_be_exact()).then_some(float)
}

macro_rules! floats {
    ($($method:ident $visit:ident $kind:ident),*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
            let Some(number) = self.number() else {
                return self.deserialize_any(visitor);
            };
            let float = nearest(&number, $kind::MANTISSA_DIGITS);
            visitor.$visit(float.ok_or_else(|| Misfit::changed(&number, stringify!($kind)))?)
        }
    )*};
}

macro_rules! wide_integers {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
            // A round integer above 64 bits is a float, which prints its digits again.
            let float = self.value.as_f64().filter(|_| self.value.is_f64());
            let number = float.map(|float| float.to_string()).or_else(|| self.number());
            match number.and_then(|number| number.parse().ok()) {
                Some(integer) => visitor.$visit(integer),
                None => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'a> Deserializer<'a> for Reader<'a, '_> {
    type Error = Misfit;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        if let Some(number) = digits_of(self.value) {
            return match long_numbers::untyped_float(number) {
                Some(float) => visitor.visit_f64(float),
                None => Err(Misfit::changed(number, type_name::<V::Value>())),
            };
        }
        match self.value {
            Value::String(text) => self.visit_text(text, visitor),
            Value::Array(items) => self.visit_items(items, visitor),
            Value::Object(fields) => {
                if !takes_all_keys::<V::Value>() {
                    self.pass.seen.borrow_mut().opaque.push(fields);
                }
                visitor.visit_map(self.fields(fields))
            }
            scalar => scalar.deserialize_any(visitor).map_err(Misfit::custom),
        }
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        match self.value {
            Value::Null => self.visit_items(&[], visitor),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        match self.value {
            Value::Null => Value::from(Map::new())
                .deserialize_map(visitor)
                .map_err(Misfit::custom),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Misfit> {
        let Value::Object(object) = self.value else {
            return self.deserialize_any(visitor);
        };
        let gap = Gap::between(object, name, fields);
        self.pass.seen.borrow_mut().gaps.extend(gap);
        visitor.visit_map(self.fields(object))
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Misfit> {
        if !name.starts_with("$serde_json") {
            return visitor.visit_newtype_struct(self);
        }
        // Only serde_json can make its `RawValue`.
        let json = long_numbers::json_text(self.value);
        serde_json::Deserializer::from_reader(json.as_bytes())
            .deserialize_newtype_struct(name, visitor)
            .map_err(Misfit::custom)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Misfit> {
        match self.value {
            Value::Object(fields) if fields.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(self.fields(fields)))
            }
            number if digits_of(number).is_some() => self.deserialize_any(visitor),
            other => other
                .deserialize_enum(name, variants, visitor)
                .map_err(Misfit::custom),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        visitor.visit_unit()
    }

    floats! { deserialize_f32 visit_f32 f32, deserialize_f64 visit_f64 f64 }
    wide_integers! { deserialize_i128 visit_i128, deserialize_u128 visit_u128 }

    forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 char str string bytes byte_buf unit unit_struct tuple
        tuple_struct identifier
    }
}

struct Items<'a, 'p>(Reader<'a, 'p>, Enumerate<slice::Iter<'a, Value>>);

impl<'a> SeqAccess<'a> for Items<'a, '_> {
    type Error = Misfit;

    fn next_element_seed<S: DeserializeSeed<'a>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Misfit> {
        let Some((index, value)) = self.1.next() else {
            return Ok(None);
        };
        seed.deserialize(Reader { value, ..self.0 })
            .map(Some)
            .map_err(|misfit| misfit.inside(format_args!("[{index}]")))
    }
}

struct Fields<'a, 'p> {
    owner: Reader<'a, 'p>,
    added: slice::Iter<'p, AddedEntry<'a>>,
    rest: map::Iter<'a>,
    current: Option<(&'a str, &'a Value)>,
}

impl<'a> MapAccess<'a> for Fields<'a, '_> {
    type Error = Misfit;

    fn next_key_seed<S: DeserializeSeed<'a>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Misfit> {
        self.current = self.rest.next().map(|(name, value)| (name.as_str(), value));
        if self.current.is_none() {
            self.current = self.added.next().map(|entry| (entry.key, entry.value));
            self.owner.is_added = true;
        }
        self.current
            .map(|(name, _)| seed.deserialize(Key(name)))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value, Misfit> {
        let (name, value) = self
            .current
            .ok_or_else(|| Misfit::custom("a value has no key"))?;
        seed.deserialize(Reader {
            value,
            ..self.owner
        })
        .map_err(|misfit| misfit.inside(format_args!(".{name}")))
    }
}

/// The key of an object is text, also if it stands for a number or a boolean.
struct Key<'a>(&'a str);

macro_rules! parsed_keys {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
            match self.0.parse() {
                Ok(parsed) => visitor.$visit(parsed),
                Err(_) => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'a> Deserializer<'a> for Key<'a> {
    type Error = Misfit;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        visitor.visit_borrowed_str(self.0)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Misfit> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Misfit> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Misfit> {
        visitor.visit_enum(BorrowedStrDeserializer::new(self.0))
    }

    parsed_keys! {
        deserialize_bool visit_bool, deserialize_f32 visit_f32, deserialize_f64 visit_f64,
        deserialize_i8 visit_i8, deserialize_i16 visit_i16, deserialize_i32 visit_i32,
        deserialize_i64 visit_i64, deserialize_i128 visit_i128,
        deserialize_u8 visit_u8, deserialize_u16 visit_u16, deserialize_u32 visit_u32,
        deserialize_u64 visit_u64, deserialize_u128 visit_u128
    }

    forward_to_deserialize_any! {
        <V: Visitor<'a>>
        char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map struct identifier
        ignored_any
    }
}
