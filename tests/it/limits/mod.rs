//! Limits and access rules, full tables, and floods.

mod endurance;
mod exhaustion;
mod rejections;
mod shortage;
mod syn_flood;
