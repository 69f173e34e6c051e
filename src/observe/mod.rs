//! The state of a node as plain data. People and tools can read this data.

/// Defines enums in which each variant has a fixed name for JSON, metrics and logs. `as_str`
/// returns that name.
macro_rules! named {
    ($(
        $(#[$about:meta])*
        pub enum $enum:ident { $($(#[$doc:meta])* $value:ident = $name:literal,)* }
    )*) => {$(
        $(#[$about])*
        #[cfg_attr(feature = "http", derive(serde::Serialize, serde::Deserialize))]
        pub enum $enum {
            $(
                $(#[$doc])*
                #[doc = concat!("\n\nIts name is `", $name, "`.")]
                #[cfg_attr(feature = "http", serde(rename = $name))]
                $value,
            )*
        }

        impl $enum {
            #[allow(dead_code, reason = "not everybody needs all values of each enum")]
            pub(crate) const ALL: [Self; [$($name),*].len()] = [$(Self::$value),*];

            /// Returns the name of this value in JSON, metrics and logs.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$value => $name,)* }
            }
        }
    )*};
}

pub(crate) mod certificates;
pub(crate) mod contact;
pub(crate) mod counts;
pub(crate) mod diagnosis;
pub(crate) mod episodes;
pub(crate) mod obstacle;
pub(crate) mod problem;
pub(crate) mod protocol;
pub(crate) mod rows;
pub(crate) mod state;
pub(crate) mod words;
