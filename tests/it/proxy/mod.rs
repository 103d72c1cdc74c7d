//! What only the proxy does. The tests that it shares with the kernel are in the folders of their
//! features: see `test_each_data_path`.

mod fresh_reads;
mod http;
mod modes;
mod paths;
mod restarts;
mod socket_operations;

use crate::fixture::Site;

/// The configuration line that lets the proxy forward the connections of a service.
const PROXY_MODE: &str = "mode = \"proxy\"";

impl Site {
    /// Waits until `lb status` shows exactly this number of proxied connections.
    pub fn wait_for_proxied(&mut self, count: u64) {
        let what = format!("waiting for {count} proxied connections");
        self.wait_for_status(&what, |status| status.proxied == count);
    }
}
