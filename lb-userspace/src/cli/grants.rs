//! Tells the operator what a server's user still needs: for `lb init` and `lb check`.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use lb_checks::probe::sessions::SessionAsker;
use lb_config::{Config, Login, Pool, Server, Sessions, Snat};
use lb_host::network::resolver::SystemResolver;
use tokio::time::sleep;

/// Time for all pools together. `lb check` also runs where the servers cannot be reached.
const TIME_LIMIT: Duration = Duration::from_secs(2);
/// The number of pools that are asked at the same time.
const CONCURRENCY: usize = 16;

/// Asks a server of each pool that has a login for its sessions. Returns a text for each pool whose
/// answer shows a missing grant.
pub(super) async fn find_missing(config: &Config) -> Vec<String> {
    let has_login = |pool: &&Pool| pool.session_question().is_ok_and(|it| it.login.is_some());
    let resolver = &SystemResolver::default();
    let answers = stream::iter(config.pools.values().filter(has_login)).map(|pool| async move {
        let mut pool = pool.clone();
        if let Some(named) = pool
            .host_servers
            .first()
            .filter(|_| pool.servers.is_empty())
        {
            let address = *resolver
                .look_up(&named.host)
                .await
                .ok()?
                .addresses
                .iter()
                .min()?;
            pool.servers.push(Server {
                address,
                host: Some(named.host.clone()),
                ..named.template.clone()
            });
        }
        let server = pool.servers.first()?.address;
        let problem = find_problem(&pool, server).await?;
        let user = pool.session_question().ok()?.login?.user;
        let grant = Sessions::system_of(pool.sessions?.protocol)?
            .init
            .grant
            .as_ref()?;
        let advice = explain(&problem, &fill_in(grant, user.as_deref(), server));
        Some(format!("pool {}: {advice}", pool.name))
    });
    let answers = answers
        .buffer_unordered(CONCURRENCY)
        .take_until(sleep(TIME_LIMIT));
    let mut texts: Vec<String> = answers.filter_map(std::future::ready).collect().await;
    texts.sort();
    texts
}

/// Asks a server for its sessions. Returns why it withholds them, or `None` if it does not, or does not
/// answer.
pub(super) async fn find_problem(pool: &Pool, server: SocketAddr) -> Option<String> {
    pool.sessions.as_ref()?;
    let asker = match SessionAsker::new(pool, server, &Snat::default()) {
        Ok(asker) => asker,
        Err(why) => return Some(why.to_owned()),
    };
    match asker.ask_once().await {
        Ok(answer) => answer.problem,
        Err((outcome, why)) => outcome.is_rejection().then_some(why),
    }
}

/// Returns the text for the result of [`find_problem`].
pub(super) fn explain(problem: &str, grant: &str) -> String {
    format!(
        "drains cannot fully tell idle sessions from busy ones: {problem}. On the server, run:\n\n{grant}"
    )
}

/// Replaces the placeholders in a text of a system's file.
pub(super) fn fill_in(text: &str, user: Option<&str>, server: SocketAddr) -> String {
    // The commands quote the name, and cannot contain further quotes.
    let is_plain = |letter: char| letter.is_alphanumeric() || "_-.@".contains(letter);
    let user = match user.unwrap_or(Login::USER) {
        user if user.chars().all(is_plain) => user,
        _ => "USER",
    };
    let source = source_address(server);
    let prefix = source.map(|source| ipnet::IpNet::from(source).to_string());
    let source = source.map(|source| source.to_string());
    text.replace("{source_prefix}", prefix.as_deref().unwrap_or("ADDRESS/32"))
        .replace("{source}", source.as_deref().unwrap_or("ADDRESS"))
        .replace("{user}", user)
}

/// Returns the address from which this host reaches `server`. Connecting a UDP socket sends nothing.
fn source_address(server: SocketAddr) -> Option<IpAddr> {
    let any = if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|source| !source.is_loopback())
}
