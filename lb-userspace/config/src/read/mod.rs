//! Converts the tables of the file to the types of `model`. Each table has a reader in a file of
//! the same name as its type.

mod check;
mod condition;
mod credentials;
mod cross_checks;
mod discover;
mod file;
mod listen;
mod log;
mod peers;
mod pool;
mod role;
mod service;
mod web;
