//! Reads a pool that is part of no configuration, for programs that only ask its servers.

use toml::{Table, toml};

use super::pool;
use crate::model::Pool;
use crate::parser::fields::Fields;
use crate::parser::limits;
use crate::parser::problem::{Problem, Problems};
use crate::parser::systems::Systems;

impl Pool {
    /// Validates the keys of a pool, and adds the defaults of its system. The rules that concern
    /// services do not apply. No variable is replaced, because the texts can come from a server.
    ///
    /// # Errors
    /// All problems.
    pub fn from_keys(name: &str, keys: Table) -> Result<Self, Vec<Problem>> {
        let pools = Table::from_iter([(name.to_owned(), keys.into())]);
        // The readers need a position for each value, so they only accept a text.
        let text = toml! { pool = pools }.to_string();
        let problems = Problems::default();
        // Declared before the document, which borrows from it.
        let systems;
        let (mut document, _) = limits::parse_toml(&text);
        systems = Systems::load(document.get_ref(), &problems);
        systems.expand(document.get_mut());
        let mut fields = Fields::from_table(document.get_ref(), 0..0, "the file", &problems);
        let table = fields.named_tables("pool").and_then(|mut all| all.pop());
        let parsed = table.map(|(_, keys)| pool::read(name.into(), keys));
        match parsed {
            Some(parsed) if problems.is_empty() => Ok(parsed.pool),
            _ => {
                systems.explain_in(&problems);
                Err(problems.into_sorted(&text))
            }
        }
    }
}
