//! Conditional blocks: `.if`, `.elif`, `.else` and `.endif`.

/// The conditional blocks that contain the current line.
#[derive(Debug, Default)]
pub(super) struct ConditionalBlocks(Vec<Block>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Block {
    /// The current branch is active.
    Active,
    /// No branch was active so far. A later branch can still become active.
    NoMatchYet,
    /// An earlier branch was active. All remaining branches are ignored.
    Done,
}

impl ConditionalBlocks {
    /// Returns true if the lines at this position are active.
    pub(super) fn is_active(&self) -> bool {
        self.0.iter().all(|block| *block == Block::Active)
    }

    /// Returns the number of open blocks.
    pub(super) fn depth(&self) -> usize {
        self.0.len()
    }

    /// Processes a line that begins with a dot. Returns true if it has a condition with an unknown
    /// result, which is assumed to be true.
    pub(super) fn process_line(
        &mut self,
        line: &str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> bool {
        let (word, condition) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        match (word.to_ascii_lowercase().as_str(), self.0.last_mut()) {
            (".if", _) => {
                let result = evaluate(condition, variable);
                self.0.push(Block::of(result));
                return result.is_none();
            }
            (".elif", Some(block @ Block::NoMatchYet)) => {
                let result = evaluate(condition, variable);
                *block = Block::of(result);
                return result.is_none();
            }
            (".else", Some(block @ Block::NoMatchYet)) => *block = Block::Active,
            (".elif" | ".else", Some(block)) => *block = Block::Done,
            (".endif", _) => drop(self.0.pop()),
            // `.notice`, `.warning` and similar lines only print messages.
            _ => {}
        }
        false
    }
}

impl Block {
    fn of(result: Option<bool>) -> Self {
        match result {
            Some(true) | None => Self::Active,
            Some(false) => Self::NoMatchYet,
        }
    }
}

/// Returns the result of a condition, or `None` if a part of it is unknown.
fn evaluate(condition: &str, variable: &dyn Fn(&str) -> Option<String>) -> Option<bool> {
    let mut has_unknown_term = false;
    let mut term = |term: &str| {
        let result = evaluate_term(term.trim(), variable);
        has_unknown_term |= result.is_none();
        result.unwrap_or(true)
    };
    let mut is_true = false;
    for part in condition.split("||") {
        let mut all_terms_are_true = true;
        for part in part.split("&&") {
            all_terms_are_true &= term(part);
        }
        is_true |= all_terms_are_true;
    }
    (!has_unknown_term).then_some(is_true)
}

fn evaluate_term(term: &str, variable: &dyn Fn(&str) -> Option<String>) -> Option<bool> {
    let test = term.trim_start_matches(|found: char| found == '!' || found.is_whitespace());
    let is_negated = term[..term.len() - test.len()].matches('!').count() % 2 == 1;
    evaluate_test(test, variable).map(|result| result != is_negated)
}

fn evaluate_test(term: &str, variable: &dyn Fn(&str) -> Option<String>) -> Option<bool> {
    let Some((function, arguments)) = term.strip_suffix(')').and_then(|term| term.split_once('('))
    else {
        return match term {
            "true" | "1" => Some(true),
            "false" | "0" | "" => Some(false),
            _ => None,
        };
    };
    let text = |text: &str| {
        let words =
            super::quoting::split_words(text, &|name| Some(variable(name).unwrap_or_default()));
        words.map(|words| words.concat()).unwrap_or_default()
    };
    let arguments_are_equal = || {
        let (first, second) = arguments.split_once(',')?;
        Some(text(first) == text(second))
    };
    match function.trim() {
        "defined" => Some(variable(arguments.trim()).is_some()),
        "streq" => arguments_are_equal(),
        "strneq" => arguments_are_equal().map(|is_equal| !is_equal),
        // The file is in use, so assume a current version with all features.
        "version_atleast" | "feature" | "openssl_version_atleast" => Some(true),
        "version_before" | "openssl_version_before" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_are_evaluated_with_the_environment() {
        let variable = |name: &str| (name == "SITE").then(|| "a".to_owned());
        let table = [
            ("true", Some(true)),
            ("0", Some(false)),
            ("defined(SITE)", Some(true)),
            ("!defined(SITE) || defined(NO)", Some(false)),
            ("streq(\"$SITE\",a) && version_atleast(2.4)", Some(true)),
            ("strneq(\"$SITE\",a)", Some(false)),
            ("awk_exists(\"$SITE\",a)", None),
        ];
        for (condition, expected) in table {
            assert_eq!(evaluate(condition, &variable), expected, "{condition}");
        }
    }

    #[test]
    fn only_one_branch_is_active() {
        let mut blocks = ConditionalBlocks::default();
        let no_variables = |_: &str| None;
        let mut is_active_after = |line: &str| {
            blocks.process_line(line, &no_variables);
            blocks.is_active()
        };
        assert!(!is_active_after(".if false"));
        assert!(!is_active_after(".if true"));
        assert!(!is_active_after(".endif"));
        assert!(is_active_after(".elif true"));
        assert!(!is_active_after(".else"));
        assert!(is_active_after(".endif"));
    }
}
