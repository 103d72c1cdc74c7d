//! The web page. Its files are part of the program, and it loads nothing from other servers.

use axum::Router;
use axum::http::header;
use axum::routing::get;

use super::AppState;

/// Path, content type and content of each file.
const FILES: [(&str, &str, &str); 17] = [
    ("/", HTML, include_str!("page/index.html")),
    ("/page/style.css", STYLE, include_str!("page/style.css")),
    ("/page/pools.css", STYLE, include_str!("page/pools.css")),
    (
        "/page/icon.svg",
        "image/svg+xml",
        include_str!("page/icon.svg"),
    ),
    ("/page/main.js", SCRIPT, include_str!("page/main.js")),
    ("/page/live.js", SCRIPT, include_str!("page/live.js")),
    ("/page/pools.js", SCRIPT, include_str!("page/pools.js")),
    ("/page/events.js", SCRIPT, include_str!("page/events.js")),
    ("/page/chart.js", SCRIPT, include_str!("page/chart.js")),
    ("/page/change.js", SCRIPT, include_str!("page/change.js")),
    ("/page/clients.js", SCRIPT, include_str!("page/clients.js")),
    ("/page/keys.js", SCRIPT, include_str!("page/keys.js")),
    ("/page/text.js", SCRIPT, include_str!("page/text.js")),
    (
        "/page/services.js",
        SCRIPT,
        include_str!("page/services.js"),
    ),
    (
        "/page/requests.js",
        SCRIPT,
        include_str!("page/requests.js"),
    ),
    ("/page/excerpt.js", SCRIPT, include_str!("page/excerpt.js")),
    ("/page/manual.css", STYLE, include_str!("page/manual.css")),
];
const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Content security policy of the page: it can only load files from this server and send requests
/// to it. Trusted Types prevent its scripts from inserting strings as HTML, as with `innerHTML`.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Returns the routes of the page's files.
pub(super) fn routes() -> Router<AppState> {
    FILES
        .into_iter()
        .fold(Router::new(), |router, (path, kind, text)| {
            let headers = [
                (header::CONTENT_TYPE, kind),
                (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            ];
            router.route(path, get(move || async move { (headers, text) }))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_only_references_existing_files() {
        for (path, _, text) in FILES {
            let exists = |name: &str| {
                let name = name.trim_start_matches("./");
                let (path, page) = (format!("/{name}"), format!("/page/{name}"));
                FILES
                    .iter()
                    .any(|(file, ..)| [&path, &page].contains(&&(*file).to_owned()))
            };
            let quoted = text.split('"').skip(1).step_by(2);
            let files = quoted.filter(|name| {
                [".js", ".css", ".svg"]
                    .iter()
                    .any(|end| name.ends_with(end))
            });
            for name in files {
                assert!(exists(name), "{path} names {name}");
            }
            // The XML namespace is not an address that is loaded.
            let text = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("//") || path.ends_with(".js"), "{path}");
            assert!(
                !text.contains("http:") && !text.contains("https:"),
                "{path}"
            );
        }
    }
}
