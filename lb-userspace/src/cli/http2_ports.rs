//! Finds HTTP checks whose port only speaks HTTP/2, for `lb check`.

use std::future::ready;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use lb_checks::probe::inspect::Inspector;
use lb_config::{CheckKind, Config, Pool, Server};
use lb_engine::Outcome;
use lb_host::network::resolver::SystemResolver;
use tokio::time::sleep;

/// Time for all pools together. `lb check` also runs where the servers cannot be reached.
const TIME_LIMIT: Duration = Duration::from_millis(500);
/// Maximum number of pools that are asked.
const POOLS_MAX: usize = 64;

/// Returns true if the pool has an HTTP check.
pub(super) const fn sends_http(pool: &Pool) -> bool {
    matches!(pool.check.kind, CheckKind::Http { .. })
}

/// Returns true if a gRPC check with this outcome has got a status of gRPC.
pub(super) const fn is_grpc_answer(outcome: Outcome) -> bool {
    outcome.passed()
        || outcome.is_rejection()
        || matches!(outcome, Outcome::UnexpectedStatus | Outcome::UnknownService)
}

/// Asks one server of each pool with an HTTP check. Returns a text for each one that only speaks HTTP/2.
pub(super) async fn find(config: &Config) -> Vec<String> {
    let resolver = &SystemResolver::default();
    let pools = config.pools.values().filter(|pool| sends_http(pool));
    let answers = pools.take(POOLS_MAX).map(|pool| async move {
        let server = first_server(pool, resolver).await?;
        speaks_only_http2(pool, &server).await.then(|| {
            format!(
                "pool {}: {} only speaks HTTP/2, as gRPC does, so its HTTP check fails; set type = \
                 \"grpc\" in check",
                pool.name, server.check_address
            )
        })
    });
    let answers = FuturesUnordered::from_iter(answers).take_until(sleep(TIME_LIMIT));
    let mut texts: Vec<String> = answers.filter_map(ready).collect().await;
    texts.sort();
    texts
}

async fn first_server(pool: &Pool, resolver: &SystemResolver) -> Option<Server> {
    if let Some(server) = pool.servers.first() {
        return Some(server.clone());
    }
    let named = pool.host_servers.first()?;
    let address = *resolver
        .look_up(&named.host)
        .await
        .ok()?
        .addresses
        .iter()
        .min()?;
    Some(Server {
        address,
        check_address: (address.ip(), named.check_port.unwrap_or(address.port())).into(),
        host: Some(named.host.clone()),
        ..named.template.clone()
    })
}

async fn speaks_only_http2(pool: &Pool, server: &Server) -> bool {
    // The protocol shows without any secret, and a wrong login could lock an account.
    let mut pool = pool.clone();
    (pool.role, pool.check.login, pool.check.headers) = (None, None, Vec::new());
    pool.check.service_port = false;
    let mut check = |kind| {
        pool.check.kind = kind;
        let inspector = Inspector::new(&pool, server);
        async move { inspector.check().await.outcome }
    };
    match check(CheckKind::http_get(Some("/".to_owned()))).await {
        Outcome::OnlyHttp2 => true,
        // With TLS, gRPC servers close a connection whose client has not asked for HTTP/2.
        Outcome::Closed => {
            let service = Some(String::new());
            is_grpc_answer(check(CheckKind::Grpc { service }).await)
        }
        _ => false,
    }
}
