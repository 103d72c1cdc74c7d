//! Parses files with directives and blocks in braces, as used by nginx and keepalived.

use std::collections::BTreeSet;

use super::ImportError;
use super::files::Files;
use super::keepalived_parameters::Parameters;
use super::limits::{Budget, DEPTH_MAX, INCLUDES_MAX, Limit, Size, WORD_MAX};
use super::line::Line;
use super::mapping::{DIRECTIVES, Effect};
use super::model::{Notes, SourceConfig};

/// A directive and the directives in its block.
#[derive(Clone, Debug, Default)]
pub(super) struct Directive {
    pub(super) line: Line,
    pub(super) block: Vec<Directive>,
}

impl Directive {
    /// Returns the first word in lower case.
    pub(super) fn name(&self) -> String {
        self.line.lowercase_word(0)
    }
}

/// The file format: how directives end and comments begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    /// Directives end with `;`, comments begin with `#`.
    Nginx,
    /// Directives end with the line, comments begin with `#` or `!`.
    Keepalived,
}

impl Syntax {
    /// Returns true for an `include` that must be followed. `directives.toml` lists the
    /// exceptions, such as `mime.types`.
    fn includes_files(self, line: &Line) -> bool {
        let table = match self {
            Self::Nginx => &DIRECTIVES.nginx,
            Self::Keepalived => &DIRECTIVES.keepalived,
        };
        let row = table.find(&line.words);
        line.lowercase_word(0).starts_with("include")
            && row.is_some_and(|row| row.effect == Effect::Invalid)
    }
}

/// Reads all files. An `include` is replaced by the directives of the files that it names.
pub(super) fn read(
    files: &mut Files,
    syntax: Syntax,
    source: &mut SourceConfig,
) -> Result<Vec<Directive>, ImportError> {
    let input_files = 0..files.count();
    let mut reader = Reader {
        files,
        syntax,
        notes: &mut source.notes,
        budget: &mut source.budget,
        include_count: 0,
        parameters: Parameters::default(),
        include_stack: Vec::new(),
        included: BTreeSet::new(),
    };
    let mut parsed_files = Vec::new();
    for file in input_files {
        parsed_files.push((file, reader.read_file(file)?));
    }
    // Skip included files: their directives are already in the files that include them.
    let main_files = parsed_files
        .into_iter()
        .filter(|(file, _)| !reader.included.contains(file));
    Ok(main_files.flat_map(|(_, directives)| directives).collect())
}

struct Reader<'a> {
    files: &'a mut Files,
    syntax: Syntax,
    notes: &'a mut Notes,
    budget: &'a mut Budget,
    /// The number of includes so far. An `include` without a file counts, too.
    include_count: usize,
    parameters: Parameters,
    /// The include stack. The current file is last.
    include_stack: Vec<usize>,
    /// All files that another file includes.
    included: BTreeSet<usize>,
}

impl Reader<'_> {
    fn read_file(&mut self, file: usize) -> Result<Vec<Directive>, ImportError> {
        self.include_stack.push(file);
        let (first_line, text) = self.files.text(file);
        self.budget.charge(Size::bytes(text.len()), first_line)?;
        let directives = match self.syntax {
            Syntax::Nginx => {
                let lines = (first_line..).zip(text.lines());
                parse(lines, self.syntax, self.notes, self.budget)?
            }
            Syntax::Keepalived => {
                let lines = self.parameters.replace(text, first_line, self.budget)?;
                let lines = lines.iter().map(|(number, line)| (*number, line.as_str()));
                parse(lines, self.syntax, self.notes, self.budget)?
            }
        };
        let directives = self.expand_includes(directives)?;
        self.include_stack.pop();
        Ok(directives)
    }

    fn expand_includes(
        &mut self,
        directives: Vec<Directive>,
    ) -> Result<Vec<Directive>, ImportError> {
        let mut expanded = Vec::new();
        for mut directive in directives {
            let files = match self.syntax.includes_files(&directive.line) {
                true => self.find_included_files(&directive.line)?,
                false => None,
            };
            let Some(files) = files else {
                let has_server =
                    |block: &[Directive]| block.iter().any(|inner| inner.name() == "server");
                // For the block `http`, it only matters whether it has a server. If it does, its
                // includes are not read.
                if directive.name() != "http" || !has_server(&directive.block) {
                    directive.block = self.expand_includes(directive.block)?;
                }
                expanded.push(directive);
                continue;
            };
            for file in files {
                let line = directive.line.number;
                if self.include_stack.contains(&file) {
                    return Err(ImportError::IncludesItself { line });
                }
                Limit::Depth("includes").check(self.include_stack.len() > DEPTH_MAX, line)?;
                self.included.insert(file);
                expanded.extend(self.read_file(file)?);
            }
        }
        Ok(expanded)
    }

    fn find_included_files(&mut self, line: &Line) -> Result<Option<Vec<usize>>, ImportError> {
        // Relative paths start in the directory of the main file for nginx, and in the directory of
        // the current file for keepalived.
        let base = match self.syntax {
            Syntax::Nginx => self.include_stack.first(),
            Syntax::Keepalived => self.include_stack.last(),
        };
        let files = self
            .files
            .include(line, base.copied().unwrap_or_default())?;
        self.include_count += files.as_ref().map_or(1, |files| files.len().max(1));
        Limit::Includes.check(self.include_count > INCLUDES_MAX, line.number)?;
        Ok(files)
    }
}

/// Parses a file. Missing closing braces are added at the end, with a warning.
fn parse<'a>(
    lines: impl IntoIterator<Item = (usize, &'a str)>,
    syntax: Syntax,
    notes: &mut Notes,
    budget: &mut Budget,
) -> Result<Vec<Directive>, ImportError> {
    let mut open_blocks: Vec<Directive> = vec![Directive::default()];
    let mut line = Line::default();
    let mut quote = None;
    for (number, text) in lines {
        for token in split_tokens(text, syntax, &mut quote) {
            match token {
                Token::Word(word) => {
                    Limit::Word.check(word.len() > WORD_MAX, number)?;
                    budget.charge(Size::words(1), number)?;
                    if line.words.is_empty() {
                        budget.charge(Size::LINE, number)?;
                        line.number = number;
                    }
                    line.words.push(word);
                }
                Token::End => end_directive(&mut line, &mut open_blocks),
                Token::Open => {
                    Limit::Depth("blocks").check(open_blocks.len() > DEPTH_MAX, number)?;
                    // keepalived allows the opening brace on the next line.
                    let previous = match line.words.is_empty() {
                        true => open_blocks.last_mut().and_then(|parent| parent.block.pop()),
                        false => None,
                    };
                    let directive = previous.unwrap_or_else(|| Directive {
                        line: std::mem::take(&mut line),
                        block: Vec::new(),
                    });
                    open_blocks.push(directive);
                }
                Token::Close => {
                    end_directive(&mut line, &mut open_blocks);
                    if open_blocks.len() == 1 {
                        budget.charge(Size::LINE, number)?;
                        notes.warn(number, "}", "there is no opening brace");
                    } else {
                        close_block(&mut open_blocks);
                    }
                }
            }
        }
        if syntax == Syntax::Keepalived {
            quote = None;
            end_directive(&mut line, &mut open_blocks);
        }
    }
    end_directive(&mut line, &mut open_blocks);
    while open_blocks.len() > 1 {
        if let Some(Directive { line, .. }) = open_blocks.last() {
            line.warn("the closing brace is missing", notes);
        }
        close_block(&mut open_blocks);
    }
    Ok(open_blocks.pop().map(|file| file.block).unwrap_or_default())
}

fn end_directive(line: &mut Line, open_blocks: &mut [Directive]) {
    if let (false, Some(outer)) = (line.words.is_empty(), open_blocks.last_mut()) {
        let line = std::mem::take(line);
        outer.block.push(Directive {
            line,
            block: Vec::new(),
        });
    }
}

fn close_block(open_blocks: &mut Vec<Directive>) {
    if let Some(inner) = open_blocks.pop()
        && let Some(outer) = open_blocks.last_mut()
    {
        outer.block.push(inner);
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    End,
    Open,
    Close,
}

/// Splits a line into tokens. `quote` holds the quotation mark of an unclosed string between calls,
/// because a string in nginx can span several lines.
fn split_tokens(line: &str, syntax: Syntax, quote: &mut Option<char>) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut word: Option<String> = None;
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        let token = match character {
            _ if *quote == Some(character) => {
                *quote = None;
                continue;
            }
            '\\' => {
                let word = word.get_or_insert_default();
                let escaped = characters.next();
                // nginx only unescapes backslashes and quotation marks, so `\.` in a regular
                // expression keeps its backslash.
                if syntax == Syntax::Nginx && !escaped.is_none_or(|next| "\\\"'".contains(next)) {
                    word.push(character);
                }
                word.extend(escaped);
                continue;
            }
            character if quote.is_some() => {
                word.get_or_insert_default().push(character);
                continue;
            }
            '"' | '\'' if word.is_none() || syntax == Syntax::Keepalived => {
                *quote = Some(character);
                word.get_or_insert_default();
                continue;
            }
            '#' | '!' if syntax == Syntax::Keepalived => break,
            '#' if word.is_none() => break,
            ';' if syntax == Syntax::Nginx => Some(Token::End),
            // `${name}` is a variable.
            '{' | '}'
                if word
                    .as_ref()
                    .is_some_and(|word| is_in_variable(word, character)) =>
            {
                word.get_or_insert_default().push(character);
                continue;
            }
            '{' => Some(Token::Open),
            '}' => Some(Token::Close),
            blank if blank.is_whitespace() => None,
            character => {
                word.get_or_insert_default().push(character);
                continue;
            }
        };
        tokens.extend(word.take().map(Token::Word));
        tokens.extend(token);
    }
    tokens.extend(word.map(Token::Word));
    tokens
}

/// Returns true if `brace` belongs to a variable such as `${name}` in `word`.
fn is_in_variable(word: &str, brace: char) -> bool {
    match brace {
        '{' => word.ends_with('$'),
        _ => word
            .rfind("${")
            .is_some_and(|start| !word[start..].contains('}')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_text(text: &str, syntax: Syntax, notes: &mut Notes) -> Vec<Directive> {
        parse(
            (1..).zip(text.lines()),
            syntax,
            notes,
            &mut Budget::default(),
        )
        .unwrap()
    }

    fn to_text(directives: &[Directive]) -> String {
        let texts = directives
            .iter()
            .map(|directive| match directive.block.is_empty() {
                true => format!(
                    "{}@{}",
                    directive.line.words.join(" "),
                    directive.line.number
                ),
                false => format!(
                    "{}({})",
                    directive.line.words.join(" "),
                    to_text(&directive.block)
                ),
            });
        texts.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn directives_end_by_the_rules_of_their_program() {
        let mut notes = Notes::default();
        let nginx = "a b\n c; # d;\nserver { listen 'x y'; listen 2 }\n";
        let nginx_directives = parse_text(nginx, Syntax::Nginx, &mut notes);
        assert_eq!(
            to_text(&nginx_directives),
            "a b c@1, server(listen x y@3, listen 2@3)"
        );
        let keepalived = "! a\nvs 1 2\n{\n rr x # y\n url {\n path /\n }\n}\nb\n";
        let keepalived_directives = parse_text(keepalived, Syntax::Keepalived, &mut notes);
        assert_eq!(
            to_text(&keepalived_directives),
            "vs 1 2(rr x@4, url(path /@6)), b@9"
        );
        assert_eq!(notes.all().count(), 0);
    }

    #[test]
    fn unbalanced_braces_are_reported() {
        let mut notes = Notes::default();
        let directives = parse_text("stream {\n a;\n", Syntax::Nginx, &mut notes);
        assert_eq!(to_text(&directives), "stream(a@2)");
        parse_text("}", Syntax::Nginx, &mut notes);
        assert_eq!(notes.warnings().count(), 2);
    }
}
