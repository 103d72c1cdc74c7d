//! The cluster of the Patroni benchmark, as the servers of the connection pools.

use std::process::Command;

use anyhow::Result;
use lb_lab::lab::{Lab, address};

use super::Servers;
use crate::failover::harness::{NODES, output_of};
use crate::failover::patroni::api;
use crate::failover::patroni::cluster::{API_PORT, Cluster};

/// Runs a statement on a node. Returns the rows, with spaces between the columns.
pub(super) fn query(lab: &Lab, id: usize, statement: &str) -> Result<String> {
    let mut psql = Command::new("psql");
    psql.args(["-XAt", "-F", " ", "-U", "postgres", "-c", statement]);
    output_of(
        lab.client(),
        psql.arg("-h").arg(address::node(id).to_string()),
    )
}

pub(super) fn create_table(lab: &Lab, primary: usize) -> Result<()> {
    // Without a unique key, so that a repeated write is stored twice.
    query(
        lab,
        primary,
        "create table requests (client text, number int, at timestamptz default clock_timestamp()); \
         create index on requests (at)",
    )
    .map(drop)
}

/// Lets all servers offer TLS.
pub(super) fn enable_tls(lab: &Lab) -> Result<()> {
    let file = lab.data_directory().join("server.pem");
    let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes \
                  -subj /CN=db -keyout \"$0\" -out \"$0\" && chown postgres \"$0\" && chmod 600 \"$0\"";
    output_of(
        lab.client(),
        Command::new("sh").args(["-c", script]).arg(&file),
    )?;
    let file = format!("'{}'", file.display());
    for id in NODES {
        for (key, value) in [
            ("ssl_cert_file", &*file),
            ("ssl_key_file", &file),
            ("ssl", "on"),
        ] {
            query(lab, id, &format!("alter system set {key} = {value}"))?;
        }
        query(lab, id, "select pg_reload_conf()")?;
    }
    Ok(())
}

impl Servers for Cluster {
    fn settled_primary(&self, lab: &Lab) -> Option<usize> {
        api::settled_primary(lab)
    }

    fn switchover_command(&self, primary: usize) -> Vec<String> {
        let url = format!("http://{}:{API_PORT}/switchover", address::node(primary));
        let body = format!(r#"{{"leader": "n{primary}"}}"#);
        let words = ["curl", "-fsS", "--noproxy", "*", &url, "-d", &body];
        words.map(str::to_owned).into()
    }

    fn stored_writes(&self, lab: &Lab, primary: usize) -> Result<String> {
        query(lab, primary, "select client, number from requests")
    }
}
