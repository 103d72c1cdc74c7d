//! Tells the operator what a server's user still needs: for `lb init` and `lb check`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use lb_checks::probe::sessions::SessionAsker;
pub(super) use lb_checks::probe::sessions::SessionProblem;
use lb_config::{Config, Login, Pool, Server, Sessions, Snat};
use lb_host::network::resolver::SystemResolver;
use tokio::time::sleep;

/// Time for all pools together. `lb check` also runs where the servers cannot be reached.
const TIME_LIMIT: Duration = Duration::from_secs(2);
/// The number of servers that are asked at the same time.
const CONCURRENCY: usize = 64;

/// Asks the servers of each pool that has a login for their sessions. Returns a text for each problem
/// of a pool. Redis does not replicate its grants, nor MariaDB its plugins, so each server is asked.
pub(super) async fn find_missing(config: &Config) -> Vec<String> {
    let has_login = |pool: &&Pool| pool.session_question().is_ok_and(|it| it.login.is_some());
    let resolver = &SystemResolver::default();
    let servers = config.pools.values().filter(has_login).flat_map(|pool| {
        let named = pool.host_servers.iter();
        let named = named.map(move |named| (pool, &named.template, Some(&named.host)));
        pool.servers
            .iter()
            .map(move |it| (pool, it, None))
            .chain(named)
    });
    let answers = stream::iter(servers).map(|(pool, server, host)| async move {
        let mut server: Server = server.clone();
        if let Some(host) = host {
            server.address = *resolver.look_up(host).await.ok()?.addresses.iter().min()?;
            server.host = Some(host.clone());
        }
        let (address, servers) = (server.address, vec![server]);
        let problem = find_problem(
            &Pool {
                servers,
                ..pool.clone()
            },
            address,
        )
        .await?;
        let user = pool.session_question().ok()?.login?.user;
        let system = Sessions::system_of(pool.sessions.as_ref()?.protocol)?;
        let grant = fill_in(
            system.init.grant.as_ref()?,
            user.as_deref(),
            source_address(address),
        );
        Some(((&pool.name, explain(&problem, &grant)), address))
    });
    let answers = answers
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(TIME_LIMIT));
    let mut problems = BTreeMap::<_, BTreeSet<_>>::new();
    for (problem, server) in answers.filter_map(ready).collect::<Vec<_>>().await {
        problems
            .entry(problem)
            .or_default()
            .insert(server.to_string());
    }
    let texts = problems.into_iter().map(|((pool, advice), servers)| {
        let servers = Vec::from_iter(servers).join(", ");
        format!("pool {pool}: on {servers}, {advice}")
    });
    texts.collect()
}

/// Asks a server for its sessions. Returns why it withholds them, or `None` if it does not, or does not
/// answer.
pub(super) async fn find_problem(pool: &Pool, server: SocketAddr) -> Option<SessionProblem> {
    pool.sessions.as_ref()?;
    let denied = |text| SessionProblem {
        text,
        needs_grant: true,
    };
    let asker = match SessionAsker::new(pool, server, &Snat::default()) {
        Ok(asker) => asker,
        Err(why) => return Some(denied(why.to_owned())),
    };
    match asker.ask_once().await {
        Ok(answer) => answer.problem,
        Err((outcome, why)) => outcome.is_rejection().then(|| denied(why)),
    }
}

/// Returns the text for the result of [`find_problem`].
pub(super) fn explain(problem: &SessionProblem, grant: &str) -> String {
    let SessionProblem { text, needs_grant } = problem;
    let fix = match needs_grant {
        true => format!("On the server, run:\n\n{grant}"),
        false => "If that cannot be changed, set a `quiet_time` for the services.".to_owned(),
    };
    format!("drains cannot fully tell idle sessions from busy ones: {text}. {fix}")
}

/// Replaces the placeholders in a text of a system's file. `source` is the address that the servers see.
pub(super) fn fill_in(text: &str, user: Option<&str>, source: Option<IpAddr>) -> String {
    // The commands quote the name, and cannot contain further quotes.
    let is_plain = |letter: char| letter.is_alphanumeric() || "_-.@".contains(letter);
    let user = match user.unwrap_or(Login::USER) {
        user if user.chars().all(is_plain) => user,
        _ => "USER",
    };
    let prefix = source.map(|source| ipnet::IpNet::from(source).to_string());
    let source = source.map(|source| source.to_string());
    // Only a command needs a placeholder, which the operator replaces.
    let text = match source {
        Some(_) => text.to_owned(),
        None => text.replace("the address {source}", "this host's address"),
    };
    text.replace("{source_prefix}", prefix.as_deref().unwrap_or("ADDRESS/32"))
        .replace("{source}", source.as_deref().unwrap_or("ADDRESS"))
        .replace("{user}", user)
}

/// Returns the address from which this host reaches `server`. Connecting a UDP socket sends nothing.
pub(super) fn source_address(server: SocketAddr) -> Option<IpAddr> {
    let any = if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|source| !source.is_loopback())
}

#[cfg(test)]
mod tests {
    use lb_config::System;

    use super::*;

    #[test]
    fn only_commands_have_a_placeholder_for_an_unknown_source() {
        for system in System::all() {
            let texts = system.init.note.iter().chain(&system.init.setup);
            for line in texts.flat_map(|text| text.lines()) {
                let line = fill_in(line, None, None);
                assert!(line.starts_with(' ') || !line.contains("ADDRESS"), "{line}");
            }
        }
        let note = "Clients have the address {source}.";
        let known = fill_in(note, None, Some([10, 0, 0, 5].into()));
        assert_eq!(known, "Clients have the address 10.0.0.5.");
    }
}
