//! `lb state` and `lb forget`: what the agent has stored about its clusters.

use std::collections::BTreeMap;
use std::io::{self, Write};

use lb_api::{ForgetRequest, Knowledge, Status, path, printable};
use lb_config::PoolName;

use super::table::{Table, duration, or_dash};
use super::{Connection, Failure, client, completion, print_json};

/// The arguments of `lb forget`.
#[derive(Debug, clap::Args)]
pub(super) struct Forget {
    /// The pool
    #[arg(add = completion::pools())]
    pool: String,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn show(connection: &Connection, out: &mut dyn Write) -> Result<(), Failure> {
    let status: Status = client::fetch(&connection.socket, path::STATUS)?;
    let pools = status.pools.into_iter();
    let clusters: BTreeMap<_, _> = pools
        .filter_map(|pool| Some((pool.name, pool.knowledge?)))
        .collect();
    if connection.json {
        print_json(&clusters, out)?;
    } else if clusters.is_empty() {
        writeln!(out, "nothing is stored: no pool has `role` or `identity`")?;
    } else {
        for (pool, knowledge) in &clusters {
            print(pool, knowledge, out)?;
        }
    }
    Ok(out.flush()?)
}

fn print(pool: &PoolName, knowledge: &Knowledge, out: &mut dyn Write) -> io::Result<()> {
    let cluster = knowledge
        .cluster
        .as_deref()
        .unwrap_or("without an identity");
    writeln!(out, "pool {pool}: cluster {}", printable(cluster))?;
    if let Some(term) = knowledge.term {
        writeln!(
            out,
            "term {term}, witnesses: {}",
            printable(&knowledge.witnesses.join(", "))
        )?;
    }
    if !knowledge.discovered.is_empty() {
        let names: Vec<_> = knowledge
            .discovered
            .iter()
            .map(|name| name.as_str())
            .collect();
        writeln!(out, "discovered: {}", printable(&names.join(", ")))?;
    }
    Table::new(&knowledge.reports)
        .left("SERVER", |report| report.server.to_string())
        .left("ADDRESS", |report| report.address.to_string())
        .left("ROLE", |report| report.role.to_string())
        .right("TERM", |report| or_dash(report.term))
        .right("SINCE", |report| duration(report.since_ms))
        .left("CLUSTER", |report| or_dash(report.cluster.as_ref()))
        .left("LOST AGAINST", |report| {
            or_dash(report.lost_against.as_ref())
        })
        .print(out)
}

pub(super) fn forget(arguments: &Forget, out: &mut dyn Write) -> Result<(), Failure> {
    let request = ForgetRequest {
        pool: arguments.pool.as_str().into(),
    };
    arguments
        .connection
        .change(path::FORGET, &request, out, |done: &ForgetRequest, out| {
            writeln!(
                out,
                "pool {}: the file and the next checks decide",
                done.pool
            )
        })
}
