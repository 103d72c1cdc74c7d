//! The report of `lb try`, as text and as JSON.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use lb_api::{Status, printable};
use lb_config::{Route, ServiceName};
use lb_shell::agent::trial::Trial;
use serde::Serialize;

use super::comparison::{Comparison, Disagreement, LeaderChange, Servers, Times};
use crate::cli::table::{Table, duration, wrap_for_terminal};

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) compared_with: &'static str,
    pub(super) why_not_haproxy: Option<String>,
    /// True if HAProxy's statistics have no addresses.
    pub(super) compares_names_only: bool,
    /// The admin socket of the trial's agent.
    pub(super) socket: PathBuf,
    pub(super) duration_ms: u64,
    #[serde(flatten)]
    pub(super) times: Times,
    pub(super) services: Vec<ServiceNow>,
    pub(super) leader_changes: Vec<LeaderChange>,
    pub(super) disagreements: Vec<Disagreement>,
    /// The number of differences that are too short for `disagreements`.
    pub(super) brief_differences: usize,
    pub(super) not_imported: Vec<String>,
    pub(super) remarks: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct ServiceNow {
    name: ServiceName,
    route: Route,
    /// The port in the file, which the trial leaves alone.
    configured: Option<SocketAddr>,
    listen: SocketAddr,
    lb: Servers,
    other: Option<Servers>,
}

impl Report {
    pub(super) fn update(
        &mut self,
        comparison: &Comparison,
        status: &Status,
        trial: &Trial,
        now: Duration,
    ) {
        (self.duration_ms, self.times) = (now.as_millis() as u64, comparison.times);
        self.leader_changes = comparison.leader_changes.clone().into();
        (self.disagreements, self.brief_differences) = comparison.lasting_disagreements();
        let services = status.services.iter().map(|service| {
            let sample = comparison
                .latest
                .get(&service.name)
                .cloned()
                .unwrap_or_default();
            ServiceNow {
                name: service.name.clone(),
                route: service.route,
                configured: trial.configured_listener(&service.name),
                listen: service.listen,
                lb: sample.lb,
                other: sample.other,
            }
        });
        self.services = services.collect();
    }

    pub(super) fn print_start(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(why) = &self.why_not_haproxy {
            line(&format!("warning: HAProxy is not compared: {why}"), out)?;
        }
        writeln!(
            out,
            "lb runs beside {}. Clients can try it at these ports:\n",
            self.compared_with
        )?;
        self.print_services(out)?;
        writeln!(
            out,
            "\nDetails: lb status --socket {}",
            self.socket.display()
        )?;
        writeln!(
            out,
            "Enter prints the report so far. Ctrl-C ends the trial.\n"
        )
    }

    pub(super) fn print_changes(
        &self,
        changed: &[ServiceName],
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let now = humantime::format_rfc3339_millis(SystemTime::now());
        for ServiceNow {
            name, lb, other, ..
        } in self.services.iter().filter(|it| changed.contains(&it.name))
        {
            line(
                &format!("{now} {name}: {}", self.both(lb, other.as_ref())),
                out,
            )?;
        }
        Ok(())
    }

    pub(super) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let (
            other,
            Times {
                agreed_ms,
                disagreed_ms,
                unknown_ms,
            },
        ) = (self.compared_with, self.times);
        write!(
            out,
            "\nIn {}, lb and {other} agreed for {}",
            duration(self.duration_ms),
            duration(agreed_ms)
        )?;
        write!(out, ", and disagreed for {}.", duration(disagreed_ms))?;
        if unknown_ms > 0 {
            write!(
                out,
                " For {}, the choice of {other} was unknown: it did not answer, or has rules that lb cannot follow.",
                duration(unknown_ms)
            )?;
        }
        writeln!(out, "\n")?;
        if self.compares_names_only {
            let text = "Only the names of the servers were compared. For their addresses, HAProxy \
                        needs `stats socket` or `stats show-legends`.";
            line(text, out)?;
            writeln!(out)?;
        }
        self.print_services(out)?;
        let changes = self.leader_changes.iter().map(|change| {
            let LeaderChange {
                service,
                time,
                from,
                to,
                ..
            } = change;
            let result = match (change.lb_at_ms, change.other_at_ms) {
                (Some(lb), Some(at)) if lb == at => "both saw it at once".to_owned(),
                (Some(lb), Some(at)) if lb < at => {
                    format!("lb saw it first, by {}", duration(at - lb))
                }
                (Some(lb), Some(at)) => format!("{other} saw it first, by {}", duration(lb - at)),
                (Some(_), None) => format!("{other} has not followed"),
                (None, _) => "lb has not followed".to_owned(),
            };
            format!("{time} {service}: from {from} to {to}; {result}")
        });
        section("Changes of the leader", changes.collect(), out)?;
        let disagreements = self.disagreements.iter().flat_map(|it| {
            let (time, service, length) = (&it.time, &it.service, duration(it.duration_ms));
            let first = format!(
                "{time} {service}, for {length}: {}",
                self.both(&it.lb, Some(&it.other))
            );
            [first]
                .into_iter()
                .chain(it.reasons.iter().map(|reason| format!("- {reason}")))
        });
        section("Disagreements", disagreements.collect(), out)?;
        if let count @ 1.. = self.brief_differences {
            writeln!(out, "Differences of less than 1 s, not listed: {count}")?;
        }
        for (title, lines) in [
            ("Not carried over by the import", &self.not_imported),
            ("About the import", &self.remarks),
        ] {
            if !lines.is_empty() {
                section(title, lines.clone(), out)?;
            }
        }
        Ok(())
    }

    fn print_services(&self, out: &mut dyn Write) -> io::Result<()> {
        let other = if self.compared_with == "HAProxy" {
            "HAPROXY"
        } else {
            "PLAIN"
        };
        Table::new(&self.services)
            .left("SERVICE", |it| it.name.to_string())
            .left("ROUTE", |it| it.route.to_string())
            .left("TRY-AT", |it| it.listen.to_string())
            .left("LB", |it| names(Some(&it.lb)))
            .left(other, |it| names(it.other.as_ref()))
            .print(out)
    }

    fn both(&self, lb: &Servers, other: Option<&Servers>) -> String {
        format!(
            "lb has {}, {} has {}",
            names(Some(lb)),
            self.compared_with,
            names(other)
        )
    }
}

fn names(servers: Option<&Servers>) -> String {
    match servers {
        None => "unknown".to_owned(),
        Some(servers) if servers.is_empty() => "no server".to_owned(),
        Some(servers) => Vec::from_iter(servers.iter().cloned()).join(" "),
    }
}

fn section(title: &str, lines: Vec<String>, out: &mut dyn Write) -> io::Result<()> {
    writeln!(
        out,
        "\n{title}:{}",
        if lines.is_empty() { " none" } else { "" }
    )?;
    lines.iter().try_for_each(|text| line(text, out))
}

fn line(text: &str, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "{}", wrap_for_terminal(&printable(text)))
}
