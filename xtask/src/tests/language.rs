//! Checks that texts do not speak of packets, sockets and servers as if they were people. A text
//! that often uses the words in [`WORDS`] is usually hard to read in other ways, too.

use std::str::FromStr as _;

use proc_macro2::{TokenStream, TokenTree};

use super::{Source, sources};

/// The counted words, each in two pieces, so that this file does not break its own rule.
const WORDS: [[&str; 2]; 7] = [
    ["wh", "o"],
    ["wh", "om"],
    ["wh", "ose"],
    ["wh", "oever"],
    ["no", "body"],
    ["some", "body"],
    ["any", "body"],
];

/// Maximum number of these words per 10,000 words of all texts.
const TOTAL_MAX: usize = 5;

/// Maximum number of these words per 10,000 words of a file.
const FILE_MAX: usize = 20;

/// Number of counted words, and of all words.
#[derive(Clone, Copy, Default)]
struct Count {
    found: usize,
    words: usize,
}

impl Count {
    fn of(text: &str) -> Self {
        let counted = WORDS.map(|pieces| pieces.concat());
        let words = text
            .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
            .filter(|word| !word.is_empty());
        words.fold(Self::default(), |count, word| Self {
            found: count.found + usize::from(counted.contains(&word.to_lowercase())),
            words: count.words + 1,
        })
    }

    /// Returns true if there are more than `max` of the counted words per 10,000 words.
    fn exceeds(self, max: usize) -> bool {
        self.found * 10_000 > self.words * max
    }
}

#[test]
fn things_are_not_called_people() {
    let mut total = Count::default();
    let mut problems = Vec::new();
    for source in sources() {
        let count = Count::of(&text(&source));
        if count.exceeds(FILE_MAX) {
            let Count { found, words } = count;
            problems.push(format!("{}: {found} in {words} words", source.path));
        }
        total.found += count.found;
        total.words += count.words;
    }
    let Count { found, words } = total;
    assert!(words > 100_000, "only {words} words found");
    assert!(
        problems.is_empty() && !total.exceeds(TOTAL_MAX),
        "{found} of {words} words are one of {:?}; write the noun instead: \"a packet that …\", \"no \
         entry\":\n{}",
        WORDS.map(|pieces| pieces.concat()),
        problems.join("\n")
    );
}

/// Returns the text that people read: all of a document, and the comments and string literals of
/// source code.
fn text(source: &Source) -> String {
    if source.path.ends_with(".md") {
        return source.text.clone();
    }
    if !source.is_rust() {
        return String::new();
    }
    // The tokenizer turns doc comments into string literals, so they are included here.
    let mut text = String::new();
    if let Ok(tokens) = TokenStream::from_str(&source.text) {
        add_literals(tokens, &mut text);
    }
    let is_comment = |line: &&str| line.starts_with("//") && !line.starts_with("//!");
    let comments = source.text.lines().map(str::trim_start);
    for comment in comments.filter(is_comment) {
        if !comment.starts_with("///") {
            text.push_str(comment);
            text.push('\n');
        }
    }
    text
}

fn add_literals(tokens: TokenStream, text: &mut String) {
    for token in tokens {
        match token {
            TokenTree::Group(group) => add_literals(group.stream(), text),
            TokenTree::Literal(literal) => {
                let literal = literal.to_string();
                if literal.contains('"') {
                    text.push_str(&literal.replace("\\n", " "));
                    text.push('\n');
                }
            }
            _ => {}
        }
    }
}

#[test]
fn comments_and_strings_are_read_but_names_are_not() {
    let word = WORDS[0].concat();
    let code = format!("//! {word}\nfn {word}() {{\n    // {word}\n    f(\"a {word}\");\n}}");
    let source = Source {
        path: "a.rs".into(),
        text: code,
    };
    assert_eq!(Count::of(&text(&source)).found, 3);
}
