//! Decides whether the nodes suit `--fresh-reads`.

use crate::cli::init::ask::FreshNode;
use crate::cli::init::plan::{Plan, PoolPlan};
use crate::cli::init::target::Reads;

/// Checks that the nodes of the pool's system can report a position; no-op without the option.
pub fn check_system(pool: &PoolPlan) -> Result<(), String> {
    let system = pool.system;
    let has_own_position = system.pool_default(&["role", "position"]).is_some();
    if pool.access.fresh_reads && (has_own_position || !system.check_type().is_http()) {
        return Err(format!(
            "--fresh-reads: {} reports no position that proves that a server has applied a write; \
             remove the option",
            system.title
        ));
    }
    Ok(())
}

/// Checks the result of `ask::positions`. Returns a warning if it is doubtful: a node can be down, and a
/// new leader has no position for a moment.
///
/// # Errors
/// No node has a position, or all serve one connection at a time. The text says what to change.
pub fn check_positions(pool: &PoolPlan, nodes: &[FreshNode]) -> Result<Option<String>, String> {
    if !nodes.is_empty() && nodes.iter().all(|it| it.is_sequential) {
        return Err("--fresh-reads: the nodes serve one connection at a time, but a read keeps its \
                    connection while lb asks for the position on another one. Let them serve several at \
                    once, in Python with ThreadingHTTPServer; or remove the option."
            .to_owned());
    }
    let fix = describe_fix(pool);
    let lacking = nodes.iter().filter(|it| !it.has_position);
    let lacking = Vec::from_iter(lacking.map(|it| it.address.to_string()));
    let problem = format!("--fresh-reads: no position from {}", lacking.join(", "));
    match lacking.len() {
        0 if nodes.is_empty() => Ok(Some(format!(
            "--fresh-reads: no node has shown its role, so lb cannot see whether the nodes report a \
             position. Without one, reads wait. {fix}"
        ))),
        0 => Ok(None),
        count if count == nodes.len() => Err(format!("{problem}. {fix}")),
        _ => Ok(Some(format!(
            "{problem}. Such a follower gets no reads, and with such a leader, reads wait. {fix}"
        ))),
    }
}

fn describe_fix(pool: &PoolPlan) -> String {
    let (field, alternative) = match pool.access.grpc_service {
        Some(_) => (
            "this metadata to the answers of gRPC's health service:\n\n    x-raft-last-applied: 1234",
            "",
        ),
        None => (
            "this header to the answers that show the role:\n\n    X-Raft-Last-Applied: 1234",
            " If the answers have this number in a field, use the file of `--reads followers`, with \
             role.position = \"/FIELD\" in the pool and fresh_reads = true in the service http.",
        ),
    };
    format!(
        "Let each node add {field}\n\nThe number is the index of the last write in the node's data; \
         a library's own index can be ahead or behind. A new leader sends none until it has applied an \
         entry of its term.{alternative} If you cannot change the nodes, remove the option."
    )
}

/// Returns a note if another port spreads its reads without the guarantee.
pub fn note_on_stale_port(plan: &Plan) -> Option<String> {
    let access = &plan.pool.access;
    let has_stale_port = plan.pool.has_layer_4_ports() && access.reads != Some(Reads::Leader);
    (access.fresh_reads && has_stale_port).then(|| {
        format!(
            "Only the port of --http has fresh reads. Those at port {} can be stale; --reads leader \
             sends them to the leader.",
            plan.write_port + 1
        )
    })
}
