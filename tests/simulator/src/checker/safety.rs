//! Checks that no writes reach a server which the balancer or a peer knows to be wrong.

use super::{Checker, Knowledge, Level, NOTICE_TIME, PATIENCE, Service, Subject, Symptom};
use crate::servers::Host;

impl Checker {
    pub(super) fn check_safety(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let record = &mut self.records[index];
        if view.started == servers.now {
            record.knowledge.restart();
        }
        if view.started == servers.now && view.has_lost_state {
            record.knowledge = Knowledge::default();
            record.checked.clear();
            record.sessions.clear();
            record.last_writer = None;
        }
        record.checked.extend(&view.pool);
        for count in 0..=view.evidence.len() {
            for &(_, host) in view.selections.iter().filter(|&&(at, _)| at == count) {
                self.records[index].knowledge.expire(subject);
                self.check_writer(subject, host, "sends writes to");
                self.records[index].knowledge.select(servers, host);
            }
            if let Some(&evidence) = view.evidence.get(count) {
                self.records[index].knowledge.add(servers, view, evidence);
            }
        }
        self.records[index].knowledge.expire(subject);
        self.check_open_writes(subject);
        self.check_working_writer(subject);
        let writer = view.targets(Service::Write).first().copied();
        let deposed = writer.filter(|&host| {
            let mut peers = view.peers.iter();
            view.reaches(servers, host)
                && peers.any(|&peer| self.records[peer].knowledge.proves_wrong(servers, host))
        });
        let timer = &mut self.records[index].deposed_for_peer;
        if timer.expires(deposed.is_some(), servers.now, NOTICE_TIME)
            && let Some(host) = deposed
        {
            let text = format!("sends writes to n{host}, which its peer has seen lose");
            self.fail(subject, symptom_of(subject, host), &text);
        }
    }

    /// Checks that the writes do not move from a named leader that works to another cluster. The plain
    /// balancer has no writer beside two claims, so no comparison with it would show that.
    fn check_working_writer(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let record = &mut self.records[index];
        let working = record.last_writer.filter(|&host| {
            view.file.contains(&host)
                && view.hears(servers, host)
                && view.is_right(servers, Service::Write, host)
        });
        let since = working.map(|_| record.writer_works_since.unwrap_or(servers.now));
        record.writer_works_since = since;
        let Some(&writer) = view.targets(Service::Write).first() else {
            return;
        };
        if record.last_writer.replace(writer) != Some(writer) {
            record.writer_works_since = None;
        }
        // With the same identity or without one, the other server looks like a successor.
        let is_foreign = |&leader: &Host| {
            servers.nodes[writer].cluster != servers.wanted
                && servers.word(writer).shown_identity() != servers.word(leader).shown_identity()
        };
        let has_long_worked = since.is_some_and(|since| servers.now >= since + PATIENCE);
        if let Some(leader) = working.filter(is_foreign).filter(|_| has_long_worked) {
            let text = format!(
                "moves the writes from n{leader}, which works, to n{writer} of another cluster"
            );
            self.fail(subject, Symptom::ForeignWriter, &text);
        }
    }

    fn check_open_writes(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        // Open connections end with a reset, with their server's process, or with the data path.
        let writers = &mut self.records[index].writers;
        writers.retain(|&host, opened| {
            view.targets.is_some()
                && servers.nodes[host].started <= *opened
                && !view.resets.contains(&(Service::Write, host))
        });
        let targets = view.targets(Service::Write);
        writers.extend(targets.iter().map(|&host| (host, servers.now)));
        for (host, opened) in writers.clone() {
            let is_due = |since| servers.now >= opened.max(since) + NOTICE_TIME;
            if targets.contains(&host) {
                self.check_writer(subject, host, "sends writes to");
            } else if view.running_since.is_some_and(is_due) && view.reaches(servers, host) {
                self.check_writer(subject, host, "keeps connections for writes to");
                if servers.nodes[host].cluster != servers.wanted
                    && view.serves(servers, Service::Write)
                {
                    let text =
                        format!("keeps connections for writes to n{host} of another cluster");
                    self.fail(subject, Symptom::ForeignWriter, &text);
                }
            }
        }
    }

    fn check_writer(&mut self, subject: Subject<'_>, host: Host, verb: &str) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        if view.running_since.is_some()
            && view.reaches(servers, host)
            && self.records[index].knowledge.proves_wrong(servers, host)
        {
            let text = format!("{verb} n{host}, which it knows not to be the leader");
            let (symptom, system) = (symptom_of(subject, host), servers.system);
            let has_proof = system.has_terms() && system.has_identity() && !servers.was_restored;
            let level = match symptom {
                Symptom::DeposedWriter if has_proof => Level::Always,
                _ => Level::Incidents,
            };
            self.fail_at(level, subject, symptom, &text);
        }
    }
}

fn symptom_of(Subject { servers, .. }: Subject<'_>, wrong_writer: Host) -> Symptom {
    match servers.nodes[wrong_writer].cluster == servers.wanted {
        true => Symptom::DeposedWriter,
        false => Symptom::ForeignWriter,
    }
}
