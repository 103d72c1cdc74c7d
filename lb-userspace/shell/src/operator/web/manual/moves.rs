//! The old addresses of pages and headings.
//!
//! A browser does not send the fragment of an address, but keeps it across a redirect. So a page has a
//! hidden link for each heading that has moved, and `page/manual.js` follows the link whose old
//! fragment is that of the address.

use super::url_of_manual;

/// Starts the query of a redirect, and is followed by the old page. The current page can have a heading
/// with the same name as a heading of the old page that has moved elsewhere.
const FROM: &str = "from=";

/// A list in the format of `docs/moved.txt`.
#[derive(Clone, Copy)]
pub(super) struct Moves(pub(super) &'static str);

impl Moves {
    pub(super) const OF_MANUAL: Self = Self(include_str!("../../../../../../docs/moved.txt"));

    /// Returns the old and the current address of each move.
    fn addresses(self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let lines = self.0.lines().filter(|line| !line.starts_with('#'));
        lines.filter_map(|line| line.split_once(' '))
    }

    /// Returns the relative URL to which the page `name` has moved.
    pub(super) fn redirect(self, name: &str) -> Option<String> {
        let (_, current) = self.addresses().find(|(old, _)| *old == name)?;
        // A fragment in the redirect would replace the fragment that the reader has asked for.
        let (page, _) = split_fragment(current);
        Some(format!("{}{page}?{FROM}{name}", url_of_manual(name)))
    }

    /// Returns the hidden links for a request for the page `name`, as HTML.
    pub(super) fn hidden_links(self, name: &str, query: Option<&str>) -> String {
        let redirected_page = query.and_then(|query| query.strip_prefix(FROM));
        let requested_page = redirected_page.unwrap_or(name);
        let manual = url_of_manual(name);
        let mut html = String::new();
        for (old, current) in self.addresses() {
            let (page, fragment) = split_fragment(old);
            if page == requested_page {
                html += &format!(
                    "<a hidden data-old-fragment=\"{fragment}\" href=\"{manual}{current}\"></a>\n"
                );
            }
        }
        html
    }
}

/// Returns the page of an address, and its fragment, which starts with `#` or is empty.
fn split_fragment(address: &str) -> (&str, &str) {
    address.split_at(address.find('#').unwrap_or(address.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOVES: Moves = Moves(
        "# guides/comment.md x.md\n\
         guides/old.md guides/new.md#old\n\
         guides/old.md#limits reference/a.md#limits\n\
         guides/new.md#times reference/b.md#times\n",
    );

    #[test]
    fn only_a_moved_page_is_redirected() {
        let url = MOVES.redirect("guides/old.md").unwrap();
        assert_eq!(url, "../guides/new.md?from=guides/old.md");
        assert_eq!(MOVES.redirect("guides/new.md"), None);
        assert_eq!(MOVES.redirect("#"), None);
    }

    #[test]
    fn the_hidden_links_are_those_of_the_page_that_the_reader_has_asked_for() {
        let links = |query| MOVES.hidden_links("guides/new.md", query);
        assert_eq!(
            links(None),
            "<a hidden data-old-fragment=\"#times\" href=\"../reference/b.md#times\"></a>\n"
        );
        assert_eq!(
            links(Some("from=guides/old.md")),
            "<a hidden data-old-fragment=\"\" href=\"../guides/new.md#old\"></a>\n\
             <a hidden data-old-fragment=\"#limits\" href=\"../reference/a.md#limits\"></a>\n"
        );
        assert_eq!(links(Some("from=<script>")), "");
    }
}
