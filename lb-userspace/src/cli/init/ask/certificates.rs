//! Reads the names in the certificates that the clients of `lb` will get.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use lb_config::Tls;
use lb_tls::rustls::ClientConnection;
use lb_tls::rustls::pki_types::ServerName;
use lb_tls::{KeyPair, Verifier, alternative_names, client_config, read_certificates};

use super::{ClientProtocol, Survey};
use crate::cli::init::approach::TIMEOUT;
use crate::cli::init::target::Target;

/// Returns the names in the certificate of `--http-certificate`, if it can be read.
pub fn names_of_port(target: &Target) -> Option<Vec<String>> {
    let file = target.access.http_certificate.as_deref()?;
    alternative_names(read_certificates(&file.into()).ok()?.first()?)
}

/// Returns the names in the certificate of the server that has answered first, if its port for clients
/// begins with TLS. Blocks for one handshake, and sends no request.
pub fn names_of_server(
    target: &Target,
    survey: &Survey,
    protocol: &ClientProtocol,
) -> Option<Vec<String>> {
    let contact = &survey.contact;
    let [address, check_address] = contact.server.addresses();
    if !(protocol.has_tls() || contact.tls == Some(true) && address == check_address) {
        return None;
    }
    let tls = Tls {
        certificate: target.access.cert_file.as_deref().map(Into::into),
        key: target.access.key_file.as_deref().map(Into::into),
        // The names are only printed.
        verify: false,
        ..Tls::default()
    };
    let name = ServerName::try_from(contact.server.line.address.host()).ok()?;
    let connection = shake_hands(address, name, &tls)?;
    alternative_names(connection.peer_certificates()?.first()?)
}

/// Also returns the connection if the server rejects it, because it sends its certificate before that.
fn shake_hands(
    address: SocketAddr,
    name: ServerName<'static>,
    tls: &Tls,
) -> Option<ClientConnection> {
    let (verifier, own) = (Verifier::new(tls).ok()?, KeyPair::of_client(tls).ok()?);
    let config = client_config(Arc::new(verifier), own.as_ref()).ok()?;
    let mut connection = ClientConnection::new(Arc::new(config), name).ok()?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    if connection.complete_io(&mut stream).is_ok() {
        connection.send_close_notify();
        connection.write_tls(&mut stream).ok();
    }
    Some(connection)
}
