//! Requests the page on which the nodes of a Raft service show their role.

use futures_util::future::join_all;
use lb_checks::probe::inspect::{Inspector, Page};
use lb_config::Endpoint;
use lb_config::secrets::{hide_passwords, hide_query};

use super::Survey;
use crate::cli::init::server_line::Resolved;

/// What the nodes have answered.
pub struct Pages {
    /// The path of the page with the role.
    pub path: String,
    pub answers: Vec<Answer>,
    /// The nodes without an answer, each with the reason.
    pub failures: Vec<(Endpoint, String)>,
}

/// A node that has answered.
pub struct Answer {
    pub server: Resolved,
    /// Each response with its path. The first one is the page with the role.
    pub pages: Vec<(String, Page)>,
    /// Knows the secrets that a message must not quote.
    inspector: Inspector,
}

impl Answer {
    /// Returns the page with the role.
    pub fn page(&self) -> &Page {
        &self.pages[0].1
    }

    /// Returns true if the node has answered `path` with status 200.
    pub fn passes(&self, path: &str) -> bool {
        let mut pages = self.pages.iter();
        pages.any(|(own, page)| own == path && page.status == 200)
    }

    /// Returns a text of this node for a message.
    pub fn quote(&self, text: &str) -> String {
        self.inspector.excerpt(&hide_passwords(&hide_query(text)))
    }
}

/// Sends GET for `path` to each server, and then for the `further_paths` to each one that answers.
pub async fn pages(survey: &Survey, path: &str, further_paths: &[&str]) -> Pages {
    let mut pages = Pages {
        path: path.to_owned(),
        answers: Vec::new(),
        failures: Vec::new(),
    };
    // Further requests with a wrong login could lock the account.
    if survey.contact.needs_login() {
        return pages;
    }
    let servers = survey.members.resolved();
    let requests = (servers.iter()).map(|server| ask(survey, server.clone(), path, further_paths));
    for (server, result) in servers.iter().zip(join_all(requests).await) {
        match result {
            Ok(answer) => pages.answers.push(answer),
            Err(why) => pages.failures.push((server.line.address.clone(), why)),
        }
    }
    pages
}

async fn ask(
    survey: &Survey,
    server: Resolved,
    path: &str,
    further_paths: &[&str],
) -> Result<Answer, String> {
    let inspector = survey.contact.approach.inspector(&server)?;
    let mut pages = vec![(path.to_owned(), inspector.page(path).await?)];
    let further = join_all(further_paths.iter().map(|path| inspector.page(path))).await;
    for (&path, page) in further_paths.iter().zip(further) {
        pages.extend(page.ok().map(|page| (path.to_owned(), page)));
    }
    Ok(Answer {
        server,
        pages,
        inspector,
    })
}
