//! Metrics of the agent's own certificates, and of the handshakes in the mode `http`.

use lb_api::{HandshakeCounts, HandshakeFailure, TlsStatus};

use super::text::{Response, integer};

/// Writes the metrics of TLS.
pub(super) fn write_tls(response: &mut Response, tls: &TlsStatus) {
    let certificates = tls.certificates.iter().map(|it| {
        let service = it.service.as_ref().map_or("", |name| name.as_str());
        ([service, it.key.as_str()], it.expiry)
    });
    let mut certificates = response.group(&["service", "key"], certificates);
    certificates.gauge(
        "lb_certificate_expiry_timestamp_seconds",
        "Unix time at which a certificate of a service or of the web port expires.",
        |expiry| integer(expiry.expires_unix_ms / 1000),
    );
    certificates.gauge(
        "lb_certificate_expires_soon",
        "1 if less than two weeks and less than a fifth of the certificate's validity period are left.",
        |expiry| integer(expiry.expires_soon),
    );

    let clients = tls.handshakes.iter().filter(|it| it.server.is_none());
    let clients = clients.map(|it| ([it.service.as_str()], it));
    response.group(&["service"], clients.clone()).counter(
        "lb_service_handshakes_total",
        "Completed TLS handshakes with clients.",
        |counts| integer(counts.completed),
    );
    let failures = clients.flat_map(|([service], counts)| {
        list_failures(counts).map(move |(cause, count)| ([service, cause], count))
    });
    response.group(&["service", "cause"], failures).counter(
        "lb_service_handshake_failures_total",
        "Failed TLS handshakes with clients, by cause.",
        |&count| integer(count),
    );

    let servers = tls.handshakes.iter();
    let servers =
        servers.filter_map(|it| Some(([it.service.as_str(), it.server.as_ref()?.as_str()], it)));
    response
        .group(&["service", "server"], servers.clone())
        .counter(
            "lb_target_handshakes_total",
            "Completed TLS handshakes with the server, for requests.",
            |counts| integer(counts.completed),
        );
    let failures = servers.flat_map(|([service, server], counts)| {
        list_failures(counts).map(move |(cause, count)| ([service, server, cause], count))
    });
    response
        .group(&["service", "server", "cause"], failures)
        .counter(
            "lb_target_handshake_failures_total",
            "Failed TLS handshakes with the server, by cause.",
            |&count| integer(count),
        );
}

/// Also lists the causes that have not occurred. Otherwise, `rate()` would miss the first failure.
fn list_failures(counts: &HandshakeCounts) -> impl Iterator<Item = (&str, u64)> {
    let count = |cause| counts.failed.get(cause).copied().unwrap_or(0);
    HandshakeFailure::ALL
        .iter()
        .map(move |cause| (cause.word(), count(cause)))
}
