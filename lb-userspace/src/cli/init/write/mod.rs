//! Step 3: writes a `Plan` as `lb.toml`, by its `Display`, and the file for keepalived.

mod file;
mod keepalived;

pub(super) use keepalived::KeepalivedText;
