//! Finds what the condition of a dropped rule depends on.

use std::collections::BTreeMap;

use crate::line::Line;

/// Fetches that only depend on the servers and their load.
const STATE: [&str; 10] = [
    "nbsrv",
    "srv_is_up",
    "srv_conn",
    "be_conn",
    "be_conn_free",
    "connslots",
    "queue",
    "avg_queue",
    "stopping",
    "rand",
];
/// The beginnings of those that say what a client asks for, and not who it is.
const REQUEST: [&str; 10] = [
    "meth",
    "path",
    "url_beg",
    "dst_port",
    "hdr(host)",
    "hdr_beg(host)",
    "req.hdr(host)",
    "req.ssl_sni",
    "req_ssl_sni",
    "req.payload",
];

/// What a condition tests, in the order of its danger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// Only the state of servers, so it treats all clients and requests alike.
    Servers,
    /// Also the kind of request, which each client can choose.
    Request,
    /// Anything else, which may include who the client is.
    Unknown,
}

/// Returns the subject of `condition`, which begins with `if` or `unless`. `acls` has the named ACLs.
pub(super) fn find_subject(acls: &BTreeMap<String, Vec<Line>>, condition: &[String]) -> Subject {
    let mut subjects = Vec::new();
    let mut words = condition.iter().skip(1);
    while let Some(word) = words.next() {
        match word.trim_start_matches('!') {
            "" | "||" | "or" | "OR" => {}
            "{" => {
                let mut test = words.by_ref().take_while(|word| *word != "}");
                subjects.push(test.next().map_or(Subject::Unknown, |it| classify(it)));
                test.for_each(drop);
            }
            name => match acls.get(name) {
                Some(lines) => subjects.extend(lines.iter().map(|line| classify(line.word(2)))),
                None if name.starts_with("METH_") => subjects.push(Subject::Request),
                None => subjects.push(Subject::Unknown),
            },
        }
    }
    subjects.into_iter().max().unwrap_or(Subject::Unknown)
}

fn classify(fetch: &str) -> Subject {
    let fetch = fetch.to_ascii_lowercase();
    if STATE.contains(&fetch.split('(').next().unwrap_or_default()) {
        Subject::Servers
    } else if REQUEST.iter().any(|start| fetch.starts_with(start)) {
        Subject::Request
    } else {
        Subject::Unknown
    }
}
