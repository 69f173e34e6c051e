//! A JSON value whose objects keep the order of their keys.
//!
//! `serde_json` sorts the keys, unless its feature `preserve_order` is on. This library does not use that
//! feature, because Cargo would then turn it on for the whole program.
//!
//! A missing key is not an error. The methods of [`Json`] then return null, an empty string, 0, false or an empty list.

use std::{fmt, net::SocketAddr, ops::Index, time::Duration};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _, MapAccess, Visitor},
};
use serde_json::Value;

use crate::names::NodeId;

static NULL: Json = Json::Leaf(Value::Null);

/// A JSON value. `json["key"]` returns the value under a key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Json {
    /// An object: its keys and their values.
    Object(#[serde(serialize_with = "write", deserialize_with = "read")] Vec<(String, Self)>),
    /// A list of values.
    List(Vec<Self>),
    /// A string, a number, true, false or null.
    Leaf(Value),
}

impl Json {
    /// Creates an empty object. Use [`with`](Self::with) to add keys.
    pub fn object() -> Self {
        Self::Object(Vec::new())
    }

    /// Adds a key and its value at the end of the object. Returns the object.
    pub fn with(mut self, key: &str, value: impl Into<Self>) -> Self {
        if let Self::Object(fields) = &mut self {
            fields.push((key.to_owned(), value.into()));
        }
        self
    }

    /// Adds a key and its list of values at the end of the object. Returns the object.
    pub fn with_all<T: Into<Self>>(self, key: &str, values: impl IntoIterator<Item = T>) -> Self {
        let values = values.into_iter().map(Into::into);
        self.with(key, Self::List(values.collect()))
    }

    /// Adds the keys and values of the object `other`. Skips each key that this object already has.
    pub fn complete(&mut self, other: Self) {
        if let (Self::Object(fields), Self::Object(others)) = (self, other) {
            let is_new = |(key, _): &(String, Self)| fields.iter().all(|(name, _)| name != key);
            let new: Vec<_> = others.into_iter().filter(is_new).collect();
            fields.extend(new);
        }
    }

    /// Converts a value of another type to JSON. Returns null if this is not possible.
    pub fn of(value: &impl Serialize) -> Self {
        let text = serde_json::to_string(value).unwrap_or_default();
        serde_json::from_str(&text).unwrap_or_default()
    }

    /// Converts this JSON value to another type.
    pub fn to<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(&serde_json::to_string(self)?)
    }

    /// Returns this value as a string, or `None` if it has another type.
    pub fn as_str(&self) -> Option<&str> {
        self.leaf().as_str()
    }

    /// Returns this value as a whole number, or `None` if it is not a whole number or is negative.
    pub fn as_u64(&self) -> Option<u64> {
        self.leaf().as_u64()
    }

    /// Returns this value as a number, or `None` if the value is not a number.
    pub fn as_f64(&self) -> Option<f64> {
        self.leaf().as_f64()
    }

    /// Returns true if this value is null. The value under a missing key is also null.
    pub fn is_null(&self) -> bool {
        *self == NULL
    }

    /// Returns the string under this key.
    pub fn text(&self, key: &str) -> &str {
        self[key].as_str().unwrap_or_default()
    }

    /// Returns the whole number under this key.
    pub fn number(&self, key: &str) -> u64 {
        self[key].as_u64().unwrap_or_default()
    }

    /// Returns true if the value under this key is `true`.
    pub fn holds(&self, key: &str) -> bool {
        self[key].leaf().as_bool().unwrap_or_default()
    }

    /// Returns the values of the list under this key.
    pub fn list(&self, key: &str) -> &[Self] {
        match &self[key] {
            Self::List(values) => values,
            Self::Object(_) | Self::Leaf(_) => &[],
        }
    }

    /// Returns the list under this key, so that the caller can change the list.
    pub fn list_mut(&mut self, key: &str) -> Option<&mut Vec<Self>> {
        let Self::Object(fields) = self else {
            return None;
        };
        match fields.iter_mut().find(|(name, _)| name == key)? {
            (_, Self::List(values)) => Some(values),
            _ => None,
        }
    }

    /// Returns the keys of an object with their values.
    pub fn fields(&self) -> &[(String, Self)] {
        match self {
            Self::Object(fields) => fields,
            Self::List(_) | Self::Leaf(_) => &[],
        }
    }

    /// Returns the strings in the list under this key, separated by commas.
    pub fn names(&self, key: &str) -> String {
        let names = self.list(key).iter().filter_map(Self::as_str);
        names.collect::<Vec<_>>().join(", ")
    }

    fn leaf(&self) -> &Value {
        match self {
            Self::Leaf(value) => value,
            Self::Object(_) | Self::List(_) => &Value::Null,
        }
    }
}

impl Default for Json {
    fn default() -> Self {
        Self::Leaf(Value::Null)
    }
}

impl Index<&str> for Json {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        let field = self.fields().iter().find(|(name, _)| name == key);
        field.map_or(&NULL, |(_, value)| value)
    }
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl<T: Into<Self>> From<Option<T>> for Json {
    fn from(value: Option<T>) -> Self {
        value.map_or_else(Self::default, Into::into)
    }
}

/// Converts a duration to seconds.
impl From<Duration> for Json {
    fn from(value: Duration) -> Self {
        value.as_secs_f64().into()
    }
}

impl From<SocketAddr> for Json {
    fn from(value: SocketAddr) -> Self {
        value.to_string().into()
    }
}

impl From<&NodeId> for Json {
    fn from(value: &NodeId) -> Self {
        value.as_str().into()
    }
}

macro_rules! leaves {
    ($($kind:ty)*) => {$(
        impl From<$kind> for Json {
            fn from(value: $kind) -> Self {
                Self::Leaf(value.into())
            }
        }
    )*};
}
leaves!(bool f64 i32 u32 u64 usize &str String);

fn write<S: Serializer>(fields: &[(String, Json)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(fields.iter().map(|(key, value)| (key, value)))
}

fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<(String, Json)>, D::Error> {
    struct Fields;

    impl<'de> Visitor<'de> for Fields {
        type Value = Vec<(String, Json)>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut fields = Vec::new();
            while let Some((key, value)) = map.next_entry()? {
                // If a program enables the `serde_json` feature `arbitrary_precision`, `serde_json` passes a number as
                // a map with this key. The error makes serde try the next variants of the untagged enum `Json`. So the
                // number becomes a `Json::Leaf`, and not a `Json::Object`.
                if key == "$serde_json::private::Number" {
                    return Err(A::Error::custom("a number"));
                }
                fields.push((key, value));
            }
            Ok(fields)
        }
    }

    from.deserialize_map(Fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_in_their_order_and_missing_ones_read_as_nothing() {
        let line = r#"{"z":1,"a":{"y":null,"b":[true,"text"]},"m":0.5}"#;
        let object: Json = serde_json::from_str(line).unwrap();
        assert_eq!(object.to_string(), line);
        assert_eq!((object.number("z"), object["m"].as_f64()), (1, Some(0.5)));
        assert_eq!(object["a"].list("b").len(), 2);
        assert!(object["none"]["at all"].is_null() && object.text("none").is_empty());
    }

    #[test]
    fn only_missing_keys_are_added() {
        let mut object = Json::object().with("a", 1).with("b", 2);
        object.complete(Json::object().with("b", 0).with("c", 3));
        assert_eq!(object.to_string(), r#"{"a":1,"b":2,"c":3}"#);
    }
}
