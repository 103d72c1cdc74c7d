//! Requests the page on which the nodes of a Raft service show their role.

use futures_util::future::join_all;
use lb_checks::probe::inspect::{Inspector, Page};
use lb_config::Endpoint;
use lb_config::secrets::{hide_passwords, hide_query};

use super::Survey;
use crate::cli::init::approach::Approach;
use crate::cli::init::server_line::Resolved;
use crate::cli::init::target::Target;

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

    /// Returns the status with which the node has answered `path`.
    pub fn status_at(&self, path: &str) -> Option<u16> {
        let (_, page) = self.pages.iter().find(|(own, _)| own == path)?;
        Some(page.status)
    }

    /// Returns true if the node has answered `path` with status 200.
    pub fn passes(&self, path: &str) -> bool {
        self.status_at(path) == Some(200)
    }

    /// Returns a text of this node for a message.
    pub fn quote(&self, text: &str) -> String {
        self.inspector.excerpt(&hide_passwords(&hide_query(text)))
    }
}

impl Pages {
    /// Returns the status of each answer.
    pub fn statuses(&self) -> Vec<u16> {
        Vec::from_iter(self.answers.iter().map(|answer| answer.page().status))
    }
}

/// Sends GET for `path` to each server, and then for the `further_paths` to each one that answers.
pub async fn pages(target: &Target, survey: &Survey, path: &str, further_paths: &[&str]) -> Pages {
    let mut pages = Pages {
        path: path.to_owned(),
        answers: Vec::new(),
        failures: Vec::new(),
    };
    let contact = &survey.contact;
    let (approach, servers, further_paths) = if contact.needs_login() {
        // A wrong login could lock the account. One answer without any may say what is needed.
        let anonymous = Approach::anonymous(survey.system(), contact.tls, target);
        (anonymous, vec![contact.server.clone()], &[][..])
    } else {
        (
            contact.approach.clone(),
            survey.members.resolved(),
            further_paths,
        )
    };
    let requests =
        (servers.iter()).map(|server| ask(&approach, server.clone(), path, further_paths));
    for (server, result) in servers.iter().zip(join_all(requests).await) {
        match result {
            Ok(answer) => pages.answers.push(answer),
            Err(why) => pages.failures.push((server.line.address.clone(), why)),
        }
    }
    pages
}

async fn ask(
    approach: &Approach,
    server: Resolved,
    path: &str,
    further_paths: &[&str],
) -> Result<Answer, String> {
    let inspector = approach.inspector(&server)?;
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
