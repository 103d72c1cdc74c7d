//! The certificate and the access rules of the port, from `[web]` and the files that it names.

use std::net::SocketAddr;
use std::sync::Arc;

use lb_config::Web;
use lb_tls::{FileError, WebCertificate};
use tokio::task::spawn_blocking;

use super::access::{AccessControl, read_token};

/// What a reload replaces while the port stays open.
#[derive(Clone)]
pub(super) struct PortRules {
    pub(super) tls: Option<WebCertificate>,
    pub(super) access: Arc<AccessControl>,
    /// The token at the time of the read. `access` also follows later changes of its file.
    pub(super) token: Option<Vec<u8>>,
}

impl PortRules {
    /// Reads the files that `web` names, for the port at `address`.
    ///
    /// # Errors
    /// The reason why a file cannot be used, for the operator.
    pub(super) async fn read(web: &Web, address: SocketAddr) -> Result<Self, String> {
        let web = web.clone();
        let read = spawn_blocking(move || {
            let token = web.token_file.as_ref().map(read_token).transpose()?;
            let tls = web
                .certificate
                .as_ref()
                .map(WebCertificate::read)
                .transpose()?;
            let access = Arc::new(AccessControl::new(address, &web, token.clone()));
            Ok::<_, FileError>(Self { tls, access, token })
        });
        let rules = read.await.map_err(|error| error.to_string())?;
        rules.map_err(|error| error.to_string())
    }
}

/// Returns the errors of the files that the port needs.
pub fn check_files(web: &Web) -> Vec<FileError> {
    if web.listen.is_none() {
        return Vec::new();
    }
    let token = web.token_file.iter().filter_map(|it| read_token(it).err());
    let tls = web
        .certificate
        .iter()
        .filter_map(|it| WebCertificate::check(it).err());
    token.chain(tls).collect()
}
