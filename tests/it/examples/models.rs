//! Compares the answers of the simulator's servers with those of real servers. The tests of the
//! examples call this when their servers are in a known state.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, ensure};
use lb_checks::probe::inspect::Inspector;
use lb_checks::probe::interpret::{Answers as _, Interpreter};
use lb_config::{CheckKind, Config, Discover, ListRequest, Pool, RoleSource, Server, Template};
use lb_simulator::servers::{System, Word, address};
use lb_tests::balancer::Balancer;
use lb_tests::lab::Lab;
use lb_tests::wait::wait_until;
use serde_json::Value;

use super::Dialect;
use super::failover::Example;
use crate::fixture::WAIT_TIMEOUT;

/// The fields whose digits differ from one cluster to the next.
const NUMBERS: [&str; 12] = [
    "cluster_id",
    "member_id",
    "leader",
    "database_system_identifier",
    "term",
    "raftTerm",
    "timeline",
    "raftAppliedIndex",
    "location",
    "replayed_location",
    "position",
    "master_repl_offset",
];

/// The fields with any text that identifies a server or a cluster.
const IDS: [&str; 10] = [
    "version",
    "postmaster_start_time",
    "scope",
    "started",
    "system_identifier",
    "server",
    "run_id",
    "master_replid",
    "wsrep_cluster_state_uuid",
    "wsrep_gcomm_uuid",
];

impl<D: Dialect> Example<D> {
    /// Compares all servers of a healthy cluster with the model of `system`.
    pub fn expect_models(&mut self, system: System) {
        let leader = self.write_until_success(Duration::ZERO);
        for host in 1..=self.lab.nodes().len() {
            expect_model(
                &self.lab,
                &self.balancer,
                Word::healthy(system, host, leader, 1),
            );
        }
    }
}

/// Waits until a real server of the balancer's pool answers like `model`.
pub fn expect_model(lab: &Lab, balancer: &Balancer, model: Word) {
    let config = Config::parse(&fs::read_to_string(balancer.configuration()).unwrap()).unwrap();
    let pool = config.pools.values().next().unwrap();
    let mut result = Ok(());
    wait_until(WAIT_TIMEOUT, || {
        result = lab.balancer().enter(|| compare(pool, model));
        result.is_ok()
    });
    result.unwrap_or_else(|error| panic!("{model:?}: {error:#}"));
}

#[tokio::main(flavor = "current_thread")]
async fn compare(pool: &Pool, model: Word) -> Result<()> {
    let mut servers = pool.servers.iter();
    let server = servers
        .find(|server| server.address.ip() == address(model.host))
        .unwrap();
    match &pool.check.kind {
        CheckKind::Query { query, .. } => compare_json(
            "",
            &model.results(),
            &run_queries(pool, server, query).await?,
        )?,
        _ => compare_pages(pool, server, model)?,
    }
    let inspector = Inspector::new(pool, server);
    if pool.discover.is_some() && model.upstream.is_some() {
        let real = inspector.member_list().await.map_err(Error::msg)?;
        // The list of MySQL only has the members of Group Replication.
        let members = if model.system == System::Mysql {
            &[][..]
        } else {
            &[1, 2, 3]
        };
        compare_json("", &model.member_list(members), &real)?;
    }
    // This finds a field that the check reads, and that the model lacks.
    let reports = [
        Interpreter::new(pool, server).check(&model, Instant::now()),
        inspector.check().await,
    ];
    let [simulated, real] = reports.map(|report| {
        let role = report.role.unwrap_or_default();
        let numbers = [role.term, role.lag, role.position].map(|number| number.is_some());
        (
            report.outcome,
            role.role,
            numbers,
            role.leader.is_some(),
            role.node_id.is_some(),
            role.has_both_roles,
            [report.identity.cluster, report.identity.server].map(|id| id.is_some()),
        )
    });
    ensure!(
        simulated == real,
        "the check finds {real:?}, not {simulated:?}"
    );
    Ok(())
}

fn compare_pages(pool: &Pool, server: &Server, model: Word) -> Result<()> {
    let requests = match &pool.role.as_ref().unwrap().source {
        RoleSource::Services { .. } => unreachable!("no modeled system uses gRPC"),
        RoleSource::Paths { leader, replica } => {
            let pages = [leader].into_iter().chain(replica);
            pages.map(|page| ("GET", &page.path, "")).collect()
        }
        RoleSource::Answer { page, .. } => {
            vec![("POST", &page.as_ref().unwrap().path, "{}")]
        }
    };
    for (method, path, body) in requests {
        // Patroni sends no length, so the response is read to its end.
        let (mut stream, mut response) = (TcpStream::connect(server.check_address)?, String::new());
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        let length = body.len();
        let request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut response)?;
        let (head, real) = response.split_once("\r\n\r\n").context("no body")?;
        let (status, page) = model.page(path);
        ensure!(
            head.split(' ').nth(1) == Some(&status.to_string()),
            "{path}: {head}"
        );
        compare_json("", &page, &serde_json::from_str(real)?)?;
    }
    Ok(())
}

/// Returns the results of the queries. A request for the members returns them unchanged.
async fn run_queries(pool: &Pool, server: &Server, queries: &[String]) -> Result<Value> {
    let mut pool = pool.clone();
    pool.discover = Some(Discover {
        request: ListRequest::Query {
            query: queries.to_vec(),
        },
        interval: Discover::INTERVAL,
        list: Vec::new(),
        members: lb_config::ListedMembers::All,
        regex: None,
        port: None,
        name: None,
        address: Template::parse("{/host}").unwrap(),
        check_address: None,
    });
    Inspector::new(&pool, server)
        .member_list()
        .await
        .map_err(Error::msg)
}

/// Checks that `real` has all of `model`, which is the value of the field `name`.
fn compare_json(name: &str, model: &Value, real: &Value) -> Result<()> {
    let shape = |value: &Value| value.to_string().replace(char::is_numeric, "");
    match (model, real) {
        (Value::Object(fields), _) => {
            for (name, value) in fields {
                // The Patroni of Debian 12 lacks this field.
                if name == "replication_state" && real["patroni"]["version"] == "3.0.2" {
                    continue;
                }
                compare_json(
                    name,
                    value,
                    real.get(name)
                        .with_context(|| format!("no {name} in {real}"))?,
                )?;
            }
        }
        (Value::Array(models), Value::Array(items)) if models.len() == items.len() => {
            for model in models {
                let is_listed = items
                    .iter()
                    .any(|item| compare_json(name, model, item).is_ok());
                ensure!(is_listed, "no {model} in {real}");
            }
        }
        // The word of Patroni 3.
        _ if model == "primary" && real == "master" => {}
        _ if IDS.contains(&name) && real.is_string() => {}
        _ if NUMBERS.contains(&name) && shape(model) == shape(real) => {}
        _ => ensure!(model == real, "{name} is {real}, not {model}"),
    }
    Ok(())
}
