//! Formats answers of servers for messages: only the start, on one line, without secrets, and with
//! escaped control characters.

use lb_config::text::{is_unprintable, shorten};

use super::peer::Peer;

/// Maximum number of characters.
const MAX_LENGTH: usize = 80;

/// Maximum number of bytes that are searched for secrets. The rest is never shown.
const SEARCHED_MAX: usize = 1024;

impl Peer {
    /// Returns the start of a text of this server.
    pub fn excerpt(&self, text: &str) -> String {
        self.escape(text.as_bytes(), MAX_LENGTH)
    }

    /// Returns the start of an answer in quotes, without trailing line breaks.
    pub fn quote(&self, answer: &[u8]) -> String {
        format!("\"{}\"", self.escape(answer.trim_ascii_end(), MAX_LENGTH))
    }

    /// Returns the first line of an answer in quotes, for example the HTTP status line.
    pub fn quote_line(&self, answer: &[u8]) -> String {
        let mut lines = answer.split(|&byte| byte == b'\n');
        self.quote(lines.next().unwrap_or_default())
    }

    /// Returns the first `length` characters of `text`. Secrets are removed first, because a
    /// truncated or escaped secret might not be found.
    pub fn escape(&self, text: &[u8], length: usize) -> String {
        let text = self.redact(&text[..text.len().min(SEARCHED_MAX)]);
        let mut shown = String::new();
        for character in shorten(text.chars(), length).chars() {
            match is_unprintable(character) {
                true => shown.extend(character.escape_default()),
                false => shown.push(character),
            }
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_shown_as_short_text() {
        let peer = Peer::plain(([10, 0, 0, 11], 80).into());
        let long = "é".repeat(MAX_LENGTH + 1);
        let table: [(&[u8], String); 7] = [
            (
                "\u{202e}\u{2028}".as_bytes(),
                "\"\\u{202e}\\u{2028}\"".into(),
            ),
            (
                b"-NOAUTH Authentication required.\r\n",
                "\"-NOAUTH Authentication required.\"".into(),
            ),
            (
                b"$5\r\nab\x1b[31m\x00",
                "\"$5\\r\\nab\\u{1b}[31m\\u{0}\"".into(),
            ),
            ("\u{9b}31m".as_bytes(), "\"\\u{9b}31m\"".into()),
            (b"\xff\xfe", "\"\u{fffd}\u{fffd}\"".into()),
            (long.as_bytes(), format!("\"{}…\"", "é".repeat(MAX_LENGTH))),
            (b"", "\"\"".into()),
        ];
        for (answer, shown) in table {
            assert_eq!(peer.quote(answer), shown, "{answer:?}");
        }
        assert_eq!(
            peer.quote_line(b"HTTP/1.1 200 OK\r\nServer: x\r\n"),
            "\"HTTP/1.1 200 OK\""
        );
    }
}
