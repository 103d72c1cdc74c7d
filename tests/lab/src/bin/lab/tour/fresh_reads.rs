//! The step in which a client reads each write back at once, from the own data of a node.

use std::net::SocketAddrV4;
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use lb_lab::traffic::read_back::{Client, Read};
use lb_lab::wait::interrupted;

use super::{Conclusive, REQUESTS, STEP_TIMEOUT, Tour};

impl Tour {
    /// Checks that no read is stale at the port with `fresh_reads`, and shows the read port beside it.
    pub(super) fn read_own_writes(&mut self) -> Result<String> {
        let plain = self.read_back(self.demo.read)?;
        println!(
            "      at the port for reads, {} of {} reads missed the write before them",
            count_stale(&plain),
            plain.len()
        );
        let fresh = self.read_back(self.demo.http)?;
        let (stale, count) = (count_stale(&fresh), fresh.len());
        ensure!(
            stale == 0,
            Conclusive(format!("{stale} of {count} reads missed a write"))
        );
        Ok(format!(
            "with fresh_reads, 0 of {count} did, and followers answered {REQUESTS} of them"
        ))
    }

    /// Writes keys, and reads each one at `port`, until followers have answered [`REQUESTS`] reads.
    fn read_back(&mut self, port: SocketAddrV4) -> Result<Vec<Read>> {
        let (mut writer, mut reader) = (Client::new(self.demo.http), Client::new(port));
        let (keys, deadline) = (&mut self.fresh_keys, Instant::now() + STEP_TIMEOUT);
        self.demo.client().enter(|| {
            let (mut reads, mut at_followers) = (Vec::new(), 0);
            while at_followers < REQUESTS {
                ensure!(
                    Instant::now() < deadline && !interrupted(),
                    "followers answered only {at_followers} of {} reads",
                    reads.len()
                );
                *keys += 1;
                let key = format!("tour-fresh-{keys}");
                let read = writer.write(&key).and_then(|()| reader.read(&key));
                let read = read.map_err(|failure| anyhow!("{key}: {failure}"))?;
                at_followers += usize::from(read.is_from_follower);
                reads.push(read);
            }
            Ok(reads)
        })
    }
}

fn count_stale(reads: &[Read]) -> usize {
    reads.iter().filter(|read| read.is_stale).count()
}
