//! The conclusions of `lb init`, which rather writes no file than a doubtful one.

use lb_config::Login;

use super::{
    advice, describe_ports, doubt, findings, grpc, http, obstacle, plain_pool, refusal,
    single_balancer, status_page,
};
use crate::cli::Failure;
use crate::cli::init::ask::{ClientProtocol, Pages, Survey, WRITE_PORT};
use crate::cli::init::invalid;
use crate::cli::init::peers::PeerLayout;
use crate::cli::init::plan::{Offers, Plan, PoolPlan};
use crate::cli::init::target::{AccessOptions, Target};

const DEFAULT_CA_FILE: &str = "/etc/lb/db-ca.pem";
const DEFAULT_PASSWORD_FILE: &str = "/etc/lb/db.password";
const DEFAULT_TOKEN_FILE: &str = "/etc/lb/db.token";

/// What is known about this host.
pub struct Host {
    /// The balancers of `--peers`, or why the option is invalid.
    pub peers: Result<Option<PeerLayout>, String>,
    /// True if this user may load the kernel program.
    pub has_privileges: bool,
}

/// A plan, and what the operator needs to know about it.
pub struct Conclusion {
    pub plan: Plan,
    /// The findings, and the next steps.
    pub report: Vec<String>,
    /// What else the operator must know about the system.
    pub note: Option<String>,
}

/// Returns the plan for the file. `pages` has the answers of a Raft service.
pub fn for_file(
    target: &Target,
    survey: &Survey,
    pages: Option<&Pages>,
    protocol: &ClientProtocol,
    host: Host,
) -> Result<Conclusion, Failure> {
    if let Some(why) = why_unsuitable(survey) {
        return Err(refusal(&findings::describe(target, survey, &[]), &why));
    }
    let proposal = match (&survey.health, pages) {
        (Some(health), _) => grpc::propose(target, survey, health)?,
        (None, Some(pages)) => status_page::propose(target, survey, pages)?,
        (None, None) => status_page::Proposal::default(),
    };
    let mut report = findings::describe(target, survey, &proposal.roles);
    report.extend(proposal.remark);
    let pool = plain_pool(target, survey);
    let (access, steps) = complete_access(pool.access.clone(), target, survey);
    report.extend(steps);
    let pool = PoolPlan {
        access,
        has_server_tls: http::needs_server_tls(&pool, protocol),
        servers_verify_clients: protocol.needs_certificate(),
        cluster_id: proposal.cluster_id.or(pool.cluster_id),
        role: proposal.role,
        offers: Offers {
            read_paths: protocol.is_grpc(),
            ..proposal.offers
        },
        ..pool
    };

    let mut plan = single_balancer(pool, survey.network.clone());
    if let Some(peers) = host.peers.map_err(invalid)? {
        report.push(peers.next_steps());
        // No server has the VIP, so its ports are free.
        plan.write_port = target.access.listen_port.unwrap_or(WRITE_PORT);
        plan.peers = Some(peers);
    } else if plan.has_hook && !host.has_privileges {
        // The file may be for `lb.service`, which has the privileges that this user lacks.
        let step = "\nTo run lb without eBPF and without root, add hook = \"none\" at the top.";
        report.push(step.to_owned());
    }
    if let Some(doubt) = http::check_http(&plan, protocol).map_err(invalid)? {
        let why = format!("{doubt}; try again when that port answers, or remove the option");
        return Err(refusal(&[], &why));
    }
    match target.access.http {
        None => report.extend(http::offer(&plan, protocol)),
        Some(_) if protocol.is_grpc() => report.push(format!("\n{}", http::GRPC_READS)),
        Some(_) => {}
    }
    report.extend(http::note_on_trusted_cas(&plan.pool).map(|note| format!("\n{note}")));
    let has_default_reads = target.access.http.is_some() && target.access.reads.is_none();
    if has_default_reads && !plan.pool.spreads_http_reads() {
        report.push(http::LEADER_READS.to_owned());
    }
    report.extend(describe_ports(&plan).map(|note| format!("\n{note}")));
    Ok(Conclusion {
        plan,
        report,
        note: advice::note(target, survey),
    })
}

fn why_unsuitable(survey: &Survey) -> Option<String> {
    if let Some(stranger) = survey.members.strangers.first() {
        return Some(format!(
            "{} belongs to another cluster; name the hosts of only one, and for Citus those of \
             the coordinator",
            stranger.address
        ));
    }
    obstacle(survey).or_else(|| doubt(survey))
}

/// Returns the options with files for the secrets and certificates that are missing, and the steps
/// with which the operator provides them.
fn complete_access(
    mut access: AccessOptions,
    target: &Target,
    survey: &Survey,
) -> (AccessOptions, Vec<String>) {
    let mut steps = Vec::new();
    let needs_login = survey.contact.needs_login();
    if needs_login {
        steps.extend(advice::setup_steps(target, survey));
    }
    if needs_login && !access.has_secret() {
        let file = if survey.system().init.uses_token {
            access.user = None;
            access.token_file = Some(DEFAULT_TOKEN_FILE.into());
            DEFAULT_TOKEN_FILE
        } else {
            access.user.get_or_insert_with(|| Login::USER.to_owned());
            access.password_file = Some(DEFAULT_PASSWORD_FILE.into());
            DEFAULT_PASSWORD_FILE
        };
        steps.push(format!(
            "\nOn this host, write the secret into its file:\n\n    \
             install -m 0640 -g lb /dev/stdin {file}"
        ));
    }
    if let Some(advice) = advice::about_sessions(target, survey) {
        steps.push(format!("\nFor planned work: {advice}"));
    }
    if survey.contact.needs_ca && access.ca_file.is_none() {
        access.ca_file = Some(DEFAULT_CA_FILE.into());
        steps.push(format!(
            "\nCopy the certificate of the servers' CA to {DEFAULT_CA_FILE}."
        ));
    }
    (access, steps)
}
