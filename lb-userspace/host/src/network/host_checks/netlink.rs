//! Lists objects of the kernel through netlink.

use std::{io, iter};

use rtnetlink::packet_core::NLM_F_DUMP;
use rustix::net::Protocol;

use crate::network::sock_diag::{DiagSocket, u16_at};

/// Returns the objects for which `parse` has a result. A kernel without the subsystem has none.
pub(super) fn list<T>(
    protocol: Protocol,
    request: u16,
    body: &[u8],
    parse: fn(&[u8]) -> Option<T>,
) -> io::Result<Vec<T>> {
    let mut objects = Vec::new();
    let result = DiagSocket::with_protocol(protocol).and_then(|socket| {
        socket.send_message(request, NLM_F_DUMP, body)?;
        socket.read_responses(|message| objects.extend(parse(message)))
    });
    match result.as_ref().map_err(io::Error::raw_os_error) {
        Err(Some(libc::EPROTONOSUPPORT | libc::EINVAL)) => Ok(objects),
        _ => result.map(|()| objects),
    }
}

/// Returns the value of the attribute with this type.
pub(super) fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut all = iter::from_fn(|| {
        let length = usize::from(u16_at(attributes, 0)?);
        let attribute = (u16_at(attributes, 2)?, attributes.get(4..length)?);
        attributes = attributes
            .get(length.next_multiple_of(4)..)
            .unwrap_or_default();
        Some(attribute)
    });
    all.find_map(|(kind, value)| (kind == wanted).then_some(value))
}
