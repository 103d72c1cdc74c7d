//! `/manual/`: the manual of this release. It is part of the program, so it needs no internet
//! access.

use std::sync::OnceLock;

use axum::Router;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};

use super::AppState;
use super::page::CONTENT_SECURITY_POLICY;

/// The path of each page and picture in the repository, and its content.
type Pages = &'static [(&'static str, &'static [u8])];

/// The charts have their own style sheets.
const PICTURE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

static PAGES: OnceLock<Pages> = OnceLock::new();

/// Sets the pages of this process; no-op if it has pages. The program embeds them, so that a change
/// of a page does not compile this crate again.
pub fn install(pages: Pages) {
    let _ = PAGES.set(pages);
}

fn pages() -> Pages {
    PAGES.get().copied().unwrap_or_default()
}

#[cfg(test)]
pub(super) fn install_for_tests() {
    install(lb_manual::pages!());
}

/// Returns the routes of the manual.
pub(super) fn routes() -> Router<AppState> {
    Router::new()
        .route("/manual", get(|| async { Redirect::temporary("manual/") }))
        .route("/manual/", get(|| page(Path("README.md".to_owned()))))
        .route("/manual/{*page}", get(page))
}

async fn page(Path(name): Path<String>) -> Response {
    let found = pages().iter().find(|(path, _)| name_of(path) == name);
    let headers = |kind, policy| {
        [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, policy),
        ]
    };
    let html_headers = headers("text/html; charset=utf-8", CONTENT_SECURITY_POLICY);
    let Some(&(path, content)) = found else {
        let path = format!("docs/{name}");
        let text = format!(
            "# No such page\nThe manual of this release has no page with this address.\n\
             See [the list of all pages]({}README.md).",
            url_of_manual(&path)
        );
        let html = to_html(&path, &text);
        return (StatusCode::NOT_FOUND, html_headers, html).into_response();
    };
    match path.rsplit('.').next() {
        Some("svg") => (headers("image/svg+xml", PICTURE_POLICY), content).into_response(),
        Some("webp") => (headers("image/webp", PICTURE_POLICY), content).into_response(),
        _ => {
            let html = to_html(path, &String::from_utf8_lossy(content));
            (html_headers, html).into_response()
        }
    }
}

/// Returns the part of a page's URL that follows `/manual/`.
fn name_of(path: &str) -> &str {
    path.strip_prefix("docs/").unwrap_or(path)
}

/// Returns the relative URL of `/manual/` on the page `path`. All URLs are relative, so that they
/// also work behind a reverse proxy that adds a prefix.
fn url_of_manual(path: &str) -> String {
    "../".repeat(name_of(path).matches('/').count())
}

/// Converts a page from Markdown.
fn to_html(path: &str, text: &str) -> String {
    let mut events: Vec<Event<'_>> = Vec::new();
    let mut heading = None;
    let mut page_title = None;
    let mut keeps_link = false;
    for mut event in Parser::new_ext(text, Options::ENABLE_TABLES) {
        match &mut event {
            Event::Start(Tag::Heading { .. }) => heading = Some((events.len(), String::new())),
            Event::Text(part) | Event::Code(part) => {
                if let Some((_, title)) = &mut heading {
                    title.push_str(part);
                }
            }
            Event::End(TagEnd::Heading(_)) => {
                if let Some((start, title)) = heading.take()
                    && let Event::Start(Tag::Heading { id, .. }) = &mut events[start]
                {
                    *id = Some(anchor(&title).into());
                    page_title.get_or_insert(title);
                }
            }
            // Files outside of the manual are not part of the program. For links to such files, only
            // the text is shown.
            Event::Start(Tag::Link { dest_url, .. }) => {
                let url = url_of_link(path, dest_url);
                keeps_link = url.is_some();
                let Some(url) = url else { continue };
                *dest_url = url.into();
            }
            Event::End(TagEnd::Link) if !keeps_link => continue,
            Event::Start(Tag::Image { dest_url, .. }) => {
                *dest_url = url_of_link(path, dest_url).unwrap_or_default().into();
            }
            _ => {}
        }
        events.push(event);
    }
    let manual = url_of_manual(path);
    let mut title = String::new();
    let text = Event::Text(page_title.unwrap_or_default().into());
    html::push_html(&mut title, [text].into_iter());
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title} · Manual of lb</title>\n\
         <link rel=\"icon\" href=\"{manual}../page/icon.svg\">\n\
         <link rel=\"stylesheet\" href=\"{manual}../page/manual.css\">\n\
         </head>\n<body>\n\
         <p><a href=\"{manual}../\">Status</a> · <a href=\"{manual}README.md\">Manual</a></p>\n",
    );
    html::push_html(&mut page, events.into_iter());
    page + "</body>\n</html>\n"
}

/// Returns the URL for a link on the page `path`, or `None` if the link leads to a file of the
/// repository that is not part of the program.
fn url_of_link(path: &str, link: &str) -> Option<String> {
    let (file, fragment) = link.split_at(link.find('#').unwrap_or(link.len()));
    if link.contains("://") || file.is_empty() {
        return Some(link.to_owned());
    }
    let mut parts: Vec<&str> = path.split('/').collect();
    parts.pop();
    for part in file.split('/') {
        match part {
            ".." => _ = parts.pop()?,
            part => parts.push(part),
        }
    }
    let target = parts.join("/");
    let is_page = pages().iter().any(|(known, _)| *known == target);
    is_page.then(|| format!("{}{}{fragment}", url_of_manual(path), name_of(&target)))
}

/// Returns the anchor of a heading, as in links of the manual: `lb-status` for "`lb status`".
fn anchor(title: &str) -> String {
    let title = title.to_lowercase().replace(' ', "-");
    title.replace(
        |character: char| !character.is_alphanumeric() && !['-', '_'].contains(&character),
        "",
    )
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs;

    use super::*;

    #[test]
    fn the_manual_is_complete() {
        install_for_tests();
        for folder in ["", "start/", "guides/", "reference/", "design/"] {
            let files = fs::read_dir(format!("../../docs/{folder}")).unwrap();
            let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
            let names: BTreeSet<String> = names.filter(|name| name.ends_with(".md")).collect();
            let prefix = format!("docs/{folder}");
            let known = pages()
                .iter()
                .filter_map(|(path, _)| path.strip_prefix(&prefix));
            let known = known
                .filter(|name| !name.contains('/') && name.ends_with(".md"))
                .map(str::to_owned);
            assert_eq!(names, known.collect());
        }
    }

    #[test]
    fn all_links_lead_to_a_heading_and_all_pictures_exist() {
        install_for_tests();
        let pages = pages()
            .iter()
            .filter(|(path, _)| path.ends_with(".md"))
            .map(|(path, text)| (name_of(path), to_html(path, str::from_utf8(text).unwrap())));
        let pages: BTreeMap<&str, String> = pages.collect();
        let mut links = 0;
        for (name, html) in &pages {
            assert!(!html.contains("<img src=\"\""), "{name} lacks a picture");
            for link in html.split("href=\"").skip(1) {
                let link = link.split('"').next().unwrap();
                let (file, heading) = link.split_once('#').unwrap_or((link, ""));
                if heading.is_empty() || link.contains("://") {
                    continue;
                }
                let file = match file {
                    "" => name,
                    file => file.strip_prefix(&url_of_manual(name)).unwrap(),
                };
                let id = format!(" id=\"{heading}\"");
                assert!(pages[file].contains(&id), "{name}: {link}");
                links += 1;
            }
        }
        assert!(links > 100, "{links}");
    }

    #[test]
    fn links_are_relative_to_the_url_of_the_page() {
        install_for_tests();
        let url = |link| url_of_link("docs/guides/checks.md", link);
        assert_eq!(
            url("../reference/cli.md#log").unwrap(),
            "../reference/cli.md#log"
        );
        assert_eq!(
            url("../../raft-node/README.md").unwrap(),
            "../raft-node/README.md"
        );
        assert_eq!(url("../../README.md"), None);
        let url = url_of_link("tests/bench/README.md", "../../docs/README.md");
        assert_eq!(url.unwrap(), "../../README.md");
    }

    #[test]
    fn the_status_page_links_to_current_pages() {
        install_for_tests();
        let links = include_str!("page/index.html").split("href=\"manual/");
        let names: Vec<&str> = links
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert!(!names.is_empty());
        for name in names {
            let exists = pages().iter().any(|(path, _)| name_of(path) == name);
            assert!(exists, "{name}");
        }
    }
}
