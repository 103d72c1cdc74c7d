//! Enums with a fixed word for each value, for the configuration, the CLI and the API.
//!
//! `words!` generates the parser, the suggestions for misspelled words, `Display` and the JSON
//! format from one list.

/// Declares an enum with the words for its values.
#[macro_export]
macro_rules! words {
    (
        $(#[$meta:meta])*
        pub enum $name:ident { $( $(#[$value_meta:meta])* $value:ident = $word:literal ),+ $(,)? }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        pub enum $name { $( $(#[$value_meta])* #[serde(rename = $word)] $value ),+ }

        impl $name {
            /// All values, in the order of the documentation.
            pub const ALL: &'static [Self] = &[ $( Self::$value ),+ ];

            /// Returns the word for this value.
            pub const fn word(self) -> &'static str {
                match self { $( Self::$value => $word ),+ }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.pad(self.word())
            }
        }

        impl $crate::word::Word for $name {
            const ALL: &'static [Self] = $name::ALL;

            fn word(self) -> &'static str {
                $name::word(self)
            }
        }
    };
}

/// An enum declared with `words!`.
pub trait Word: Copy + 'static {
    /// All values.
    const ALL: &'static [Self];

    /// Returns the word for this value.
    fn word(self) -> &'static str;
}
