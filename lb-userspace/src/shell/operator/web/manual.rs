//! `/manual/`: the manual of this release. It is part of the program, so it needs no internet
//! access.

use axum::Router;
use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};

use super::AppState;
use super::page::CONTENT_SECURITY_POLICY;
use crate::shell::operator::admin::routes::ApiError;

/// Returns each page of the manual with its file name.
macro_rules! pages {
    ($($name:literal)*) => {
        [$((
            concat!($name, ".md"),
            include_str!(concat!("../../../../../docs/", $name, ".md")),
        )),*]
    };
}

static PAGES: [(&str, &str); 32] = pages![
    "README" "guides/balancing" "guides/changes" "guides/checks" "guides/clouds"
    "guides/coming-from-haproxy" "guides/connection-log" "guides/containers"
    "guides/database-checks" "guides/database-hosts" "guides/high-availability"
    "guides/host-names" "guides/kubernetes" "guides/limits"
    "guides/metrics" "guides/modes" "guides/network" "guides/page" "guides/proxy"
    "guides/proxy-protocol" "guides/queue" "guides/scope" "guides/security" "guides/sizing"
    "guides/troubleshooting" "reference/admin-api" "reference/cli" "reference/configuration"
    "reference/names" "reference/systems" "start/how-it-works" "start/install"
];

/// Returns the routes of the manual.
pub(super) fn routes() -> Router<AppState> {
    Router::new().route("/manual/{page}", get(page))
}

async fn page(Path(name): Path<String>) -> Result<Response, ApiError> {
    let (_, text) = find(&name).ok_or_else(|| {
        let reason = "the manual has no such page; it begins at /manual/README.md".to_owned();
        ApiError(StatusCode::NOT_FOUND, reason)
    })?;
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    ];
    Ok((headers, to_html(text)).into_response())
}

fn find(name: &str) -> Option<&'static (&'static str, &'static str)> {
    PAGES.iter().find(|(known, _)| *known == name)
}

/// Converts a page from Markdown.
fn to_html(text: &str) -> String {
    let mut events: Vec<Event<'_>> = Vec::new();
    let mut heading = None;
    let mut keeps_link = false;
    for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
        match &event {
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
                }
            }
            // Images and files outside of the manual are not part of the program. For images and
            // for links to such files, only the text is shown.
            Event::Start(Tag::Link { dest_url, .. }) => {
                keeps_link = is_available(dest_url);
                if !keeps_link {
                    continue;
                }
            }
            Event::End(TagEnd::Link) if !keeps_link => continue,
            Event::Start(Tag::Image { .. }) | Event::End(TagEnd::Image) => continue,
            _ => {}
        }
        events.push(event);
    }
    let mut page = String::from(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>Manual of lb</title>\n<link rel=\"stylesheet\" href=\"../page/manual.css\">\n\
         </head>\n<body>\n<p><a href=\"../\">Status</a> · <a href=\"README.md\">Manual</a></p>\n",
    );
    html::push_html(&mut page, events.into_iter());
    page + "</body>\n</html>\n"
}

/// Returns true if a link leads to another site, to a heading, or to a page of the manual.
fn is_available(link: &str) -> bool {
    let (file, _) = link.split_once('#').unwrap_or((link, ""));
    link.contains("://") || file.is_empty() || find(file).is_some()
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
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    #[test]
    fn the_manual_is_complete() {
        let files = fs::read_dir("../docs").unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let names: BTreeSet<String> = names.filter(|name| name.ends_with(".md")).collect();
        let known: BTreeSet<String> = PAGES.iter().map(|(name, _)| (*name).to_owned()).collect();
        assert_eq!(names, known);
    }

    #[test]
    fn all_links_lead_to_a_heading() {
        let pages = PAGES.map(|(name, text)| (name, to_html(text)));
        let mut links = 0;
        for (name, html) in &pages {
            for link in html.split("href=\"").skip(1) {
                let link = link.split('"').next().unwrap();
                let (file, heading) = link.split_once('#').unwrap_or((link, ""));
                if heading.is_empty() || link.contains("://") {
                    continue;
                }
                let file = if file.is_empty() { *name } else { file };
                let (_, target) = pages.iter().find(|(known, _)| *known == file).unwrap();
                let id = format!(" id=\"{heading}\"");
                assert!(target.contains(&id), "{name}: {link}");
                links += 1;
            }
        }
        assert!(links > 100, "{links}");
    }
}
