//! Checks the files of the repository with linters and other tools.

mod helm;
mod repository;
mod schema;
