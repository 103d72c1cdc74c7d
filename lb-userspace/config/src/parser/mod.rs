//! Reads TOML values with their positions, and reports problems. The keys are in `read`.

pub mod byte_escapes;
pub mod environment;
pub mod fields;
pub mod limits;
pub mod misplaced_key;
pub mod other_balancers;
pub mod problem;
pub mod syntax;
pub mod systems;
pub mod value;
