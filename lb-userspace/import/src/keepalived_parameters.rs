//! Replaces the parameters of a `keepalived.conf`: `$NAME=VALUE` defines one, `$NAME` and `${NAME}`
//! use it. A value can have several lines, and use or define other parameters.

use std::collections::BTreeMap;

use super::ImportError;
use super::limits::{Budget, DEPTH_MAX, Limit, Size};

/// The parameters that were defined so far.
#[derive(Debug, Default)]
pub(super) struct Parameters {
    values: BTreeMap<String, String>,
}

impl Parameters {
    /// Returns the numbered lines of a file after the replacement. All lines of a value have the
    /// number of the line that uses it.
    pub(super) fn replace(
        &mut self,
        text: &str,
        first_line: usize,
        budget: &mut Budget,
    ) -> Result<Vec<(usize, String)>, ImportError> {
        let mut replaced = Vec::new();
        let mut lines = (first_line..).zip(text.lines());
        while let Some((number, line)) = lines.next() {
            let mut line = line.to_owned();
            // A definition continues after a backslash.
            let is_definition = definition(&line).is_some();
            while is_definition && let Some(start) = line.trim_end().strip_suffix('\\') {
                line.truncate(start.len());
                line.push('\n');
                line += lines.next().map_or("", |(_, next)| next);
            }
            self.replace_line((number, &line), 0, budget, &mut replaced)?;
        }
        Ok(replaced)
    }

    fn replace_line(
        &mut self,
        (number, line): (usize, &str),
        depth: usize,
        budget: &mut Budget,
        replaced: &mut Vec<(usize, String)>,
    ) -> Result<(), ImportError> {
        if let Some((name, value)) = definition(line) {
            self.values.insert(name.to_owned(), value.to_owned());
        } else if let Some(line) = self.replace_in((number, line), budget)? {
            // This also stops a parameter that refers to itself.
            Limit::Depth("parameters").check(depth == DEPTH_MAX, number)?;
            for line in line.lines() {
                budget.charge(Size::LINE, number)?;
                self.replace_line((number, line), depth + 1, budget, replaced)?;
            }
        } else if !line.is_empty() {
            replaced.push((number, line.to_owned()));
        }
        Ok(())
    }

    /// Replaces the parameters in `line`, but not the parameters within their values. Returns
    /// `None` if the line uses no defined parameter.
    fn replace_in(
        &self,
        (number, line): (usize, &str),
        budget: &mut Budget,
    ) -> Result<Option<String>, ImportError> {
        let mut result = String::new();
        let mut rest = line;
        let mut is_changed = false;
        while let Some((before, after)) = rest.split_once('$') {
            result += before;
            let start = after.strip_prefix('{');
            let (name, end) = start
                .unwrap_or(after)
                .split_at(name_length(start.unwrap_or(after)));
            let end = start.map_or(Some(end), |_| end.strip_prefix('}'));
            if let Some((value, end)) = self.values.get(name).zip(end) {
                budget.charge(Size::bytes(value.len()), number)?;
                result += value;
                (rest, is_changed) = (end, true);
            } else {
                result.push('$');
                rest = after;
            }
        }
        Ok(is_changed.then(|| result + rest))
    }
}

/// Returns the name and the value if the line defines a parameter.
fn definition(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim_start().strip_prefix('$')?.split_once('=')?;
    (!name.is_empty() && name_length(name) == name.len()).then_some((name, value))
}

/// Returns the length of the name at the start of `text`.
fn name_length(text: &str) -> usize {
    let is_end = |found: char| found != '_' && !found.is_ascii_alphanumeric();
    text.find(is_end).unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replace(text: &str) -> String {
        let lines = Parameters::default()
            .replace(text, 1, &mut Budget::default())
            .unwrap();
        let lines = lines
            .iter()
            .map(|(number, line)| format!("{number}:{line}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn parameters_are_replaced_at_their_use() {
        let text = "$NET=10.2.${SUB}\n$SUB=0\n${NET}.1 80\n$SUB=9\n${NET}.1 $PORT\na $SUB";
        assert_eq!(replace(text), "3:10.2.0.1 80\n5:10.2.9.1 $PORT\n6:a 9");
    }

    #[test]
    fn values_can_have_several_lines() {
        let text = "$RS= \\\nreal_server 10.0.0.${N} 80 { \\\n}\n$N=1\n$RS\n$N=2\n$RS\n";
        let expected = "5: \n5:real_server 10.0.0.1 80 { \n5:}\n\
                        7: \n7:real_server 10.0.0.2 80 { \n7:}";
        assert_eq!(replace(text), expected);
    }

    #[test]
    fn a_parameter_that_uses_itself_is_an_error() {
        let text = format!("$A={}\n$A\n", "${A}\\\n".repeat(100));
        let result = Parameters::default().replace(&text, 1, &mut Budget::default());
        assert!(result.unwrap_err().to_string().contains("nested"));
    }
}
