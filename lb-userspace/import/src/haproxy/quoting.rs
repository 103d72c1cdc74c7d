//! Splits a line into words, by HAProxy's quoting rules.

use std::iter::Peekable;
use std::str::Chars;

/// A word is a string, but `\xHH` can encode any byte, even one that is not valid UTF-8. The byte
/// 0x80 + n is stored as the character `HIGH_BYTES` + n, which is in a private range of Unicode.
const HIGH_BYTES: u32 = 0xf780;

/// Splits a line into words. `variable` returns the value of an environment variable. Variables are
/// expanded in double quotes, and in addresses.
///
/// # Errors
/// The reason why the line is invalid.
pub(super) fn split_words(
    line: &str,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut characters = line.chars().peekable();
    let mut quoted = false;
    while let Some(character) = characters.next() {
        match character {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            '\'' if !quoted => {
                let word = word.get_or_insert_default();
                loop {
                    match characters.next() {
                        Some('\'') => break,
                        Some(character) => word.push(character),
                        None => return Err("a quote ' is not closed".to_owned()),
                    }
                }
            }
            '\\' => word
                .get_or_insert_default()
                .push_str(&read_escape(&mut characters, quoted)),
            '$' if quoted && is_variable_start(&characters) => {
                let value = expand_variable(&mut characters, variable)?;
                word.get_or_insert_default().push_str(&value);
            }
            '#' if !quoted => break,
            blank if blank.is_whitespace() && !quoted => words.extend(word.take()),
            character => word.get_or_insert_default().push(character),
        }
    }
    if quoted {
        return Err("a quote \" is not closed".to_owned());
    }
    words.extend(word);
    let keyword = words.first().map(|word| word.to_ascii_lowercase());
    let address = match keyword.as_deref() {
        Some("bind" | "source" | "log") => words.get_mut(1),
        Some("server" | "listen") => words.get_mut(2),
        Some("server-template") => words.get_mut(3),
        _ => None,
    };
    if let Some(address) = address {
        *address = expand_variables(address, variable)?;
    }
    Ok(words)
}

/// Returns the text with each variable replaced by its value.
fn expand_variables(
    text: &str,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let mut expanded = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '$' if is_variable_start(&characters) => {
                expanded.push_str(&expand_variable(&mut characters, variable)?);
            }
            character => expanded.push(character),
        }
    }
    Ok(expanded)
}

/// Reads the characters after a backslash. Unknown escapes are kept, for example `\.` in a
/// regular expression.
fn read_escape(characters: &mut Peekable<Chars<'_>>, quoted: bool) -> String {
    match characters.next() {
        Some('n') => "\n".to_owned(),
        Some('r') => "\r".to_owned(),
        Some('t') => "\t".to_owned(),
        Some('x') => {
            let digits: String = characters.clone().take(2).collect();
            let Ok(byte) = u8::from_str_radix(&digits, 16) else {
                return "\\x".to_owned();
            };
            characters.nth(1);
            encode_byte(byte).to_string()
        }
        Some(character @ (' ' | '\\' | '#' | '"' | '\'')) => character.to_string(),
        Some('$') if quoted => "$".to_owned(),
        Some(character) => format!("\\{character}"),
        None => "\\".to_owned(),
    }
}

fn encode_byte(byte: u8) -> char {
    match byte.is_ascii() {
        true => char::from(byte),
        false => char::from_u32(HIGH_BYTES + u32::from(byte) - 0x80).unwrap_or_default(),
    }
}

/// Returns the bytes of a word.
pub(super) fn decode_bytes(word: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for character in word.chars() {
        match u32::from(character).checked_sub(HIGH_BYTES) {
            Some(high) if high < 0x80 => bytes.push(high as u8 + 0x80),
            _ => bytes.extend(character.to_string().as_bytes()),
        }
    }
    bytes
}

fn is_variable_start(characters: &Peekable<Chars<'_>>) -> bool {
    let next = characters.clone().next();
    next.is_some_and(|character| {
        character == '{' || character == '_' || character.is_ascii_alphabetic()
    })
}

/// Reads `NAME`, `{NAME}` or `{NAME-default}` after a `$`, and returns the value.
fn expand_variable(
    characters: &mut Peekable<Chars<'_>>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let mut name = String::new();
    if characters.next_if_eq(&'{').is_some() {
        loop {
            match characters.next() {
                Some('}') => break,
                Some(character) => name.push(character),
                None => return Err("a ${ is not closed".to_owned()),
            }
        }
    } else {
        let is_name_character =
            |character: &char| character.is_ascii_alphanumeric() || *character == '_';
        while let Some(character) = characters.next_if(is_name_character) {
            name.push(character);
        }
    }
    let (name, default) = match name.split_once('-') {
        Some((name, default)) => (name.to_owned(), Some(default.to_owned())),
        None => (name, None),
    };
    variable(&name).or(default).ok_or_else(|| {
        format!(
            "the environment variable {name} is not set; set it as for HAProxy, and import again"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        let variable = |name: &str| (name == "DB").then(|| "10.0.0.1".to_owned());
        split_words(line, &variable).unwrap()
    }

    #[test]
    fn words_are_split_as_haproxy_splits_them() {
        let table: [(&str, &[&str]); 11] = [
            (
                "\tserver a\t10.0.0.1:80  # x",
                &["server", "a", "10.0.0.1:80"],
            ),
            (r"send AUTH\ secret\r\n", &["send", "AUTH secret\r\n"]),
            (r#"send "a b" 'c "d\' e"#, &["send", "a b", "c \"d\\", "e"]),
            (r"rstring ^2\.\d$ \#", &["rstring", r"^2\.\d$", "#"]),
            (
                "server a ${DB}:80 $DB",
                &["server", "a", "10.0.0.1:80", "$DB"],
            ),
            ("bind $DB:80", &["bind", "10.0.0.1:80"]),
            (r#"a "${NO-x} \$DB" \$DB"#, &["a", "x $DB", r"\$DB"]),
            (r#"a "" '$DB' pa$DB"#, &["a", "", "$DB", "pa$DB"]),
            (r#"a "$DB""#, &["a", "10.0.0.1"]),
            (r"\x41\x", &["A\\x"]),
            ("# nothing", &[]),
        ];
        for (line, expected) in table {
            assert_eq!(words(line), expected, "{line}");
        }
    }

    #[test]
    fn invalid_lines_are_rejected_with_a_reason() {
        let no_variables = |_: &str| None;
        for (line, reason) in [
            ("a \"b", "a quote \""),
            ("a 'b", "a quote '"),
            ("bind ${HOST}", "the environment variable HOST"),
            ("a \"${HOST", "a ${"),
        ] {
            let error = split_words(line, &no_variables).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn escapes_can_stand_for_any_byte() {
        assert_eq!(decode_bytes(&words(r"\xdd\x07é")[0]), b"\xdd\x07\xc3\xa9");
    }
}
