//! Decodes the bytes of a configuration file to text.

use super::ImportError;

/// Decodes UTF-8, or UTF-16 with a byte order mark. Invalid bytes are allowed in comments.
/// `first_line` is the number of the file's first line, which is needed for the line number in an
/// error.
pub(super) fn decode(bytes: &[u8], first_line: usize) -> Result<String, ImportError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest, first_line)?,
        bytes => utf8(bytes, first_line)?,
    };
    // A single CR was a line break in old systems. Some files still contain it by mistake.
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

fn utf8(bytes: &[u8], first_line: usize) -> Result<String, ImportError> {
    let mut text = String::new();
    for (number, line) in (first_line..).zip(bytes.split_inclusive(|byte| *byte == b'\n')) {
        if let Err(error) = std::str::from_utf8(line) {
            let (before, rest) = line.split_at(error.valid_up_to());
            if !before.contains(&b'#') && !before.trim_ascii_start().starts_with(b"!") {
                return Err(ImportError::NotUtf8 {
                    line: number,
                    byte: rest.first().copied().unwrap_or_default(),
                });
            }
        }
        text += &String::from_utf8_lossy(line);
    }
    Ok(text)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let (pairs, _) = bytes.as_chunks::<2>();
    let units = pairs.iter().copied().map(unit);
    let characters = char::decode_utf16(units);
    characters
        .map(|character| character.unwrap_or(char::REPLACEMENT_CHARACTER))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_give_the_same_text() {
        let text = "# Bücher\nlisten\n";
        let with_byte_order_mark = [b"\xef\xbb\xbf", text.as_bytes()].concat();
        let units = text.encode_utf16();
        let little_endian: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
        let units = text.encode_utf16();
        let big_endian: Vec<u8> = units.flat_map(u16::to_be_bytes).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            text.replace('\n', "\r\n").into_bytes(),
            with_byte_order_mark,
            [&b"\xff\xfe"[..], &little_endian].concat(),
            [&b"\xfe\xff"[..], &big_endian].concat(),
        ] {
            assert_eq!(decode(&bytes, 1).unwrap(), text, "{bytes:?}");
        }
    }

    #[test]
    fn invalid_utf8_is_only_allowed_in_comments() {
        assert_eq!(
            decode(b"a # B\xfccher\n", 1).unwrap(),
            "a # B\u{fffd}cher\n"
        );
        let error = decode(b"a\nlisten b\xfccher", 1).unwrap_err();
        assert_eq!(error.line(), Some(2));
        assert!(error.to_string().contains("byte 0xfc"), "{error}");
    }
}
