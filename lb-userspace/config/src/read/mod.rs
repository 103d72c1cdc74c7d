//! Converts the tables of the file to the types of `model`. `file` reads the top level, and calls
//! the reader of each table.

mod check;
mod condition;
mod credentials;
mod cross_checks;
mod discover;
mod file;
mod fresh_reads;
mod http;
mod kubernetes;
mod listen;
mod log;
mod login;
mod peers;
mod pool;
mod role;
mod server;
mod service;
mod service_tls;
mod sessions;
mod single_pool;
mod web;
