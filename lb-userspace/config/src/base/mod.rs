//! Names, addresses and texts. Nothing here knows a setting.

pub mod address;
pub mod name;
pub(crate) mod size;
pub mod text;
pub mod toml_text;
pub mod word;
