//! The dates of chains, and of the CAs of servers.

use std::time::{Duration, SystemTime};

use lb_tls::{KeyPair, Verifier, find_warnings, format_time, read_certificates};

use crate::authority::{DAY, Identity, as_ca_until};
use crate::site::{Site, concerns, connect, port, wait_for};

#[test]
fn the_first_end_without_an_alternative_causes_a_warning() {
    let (root, end) = (Identity::root("root"), SystemTime::now() + DAY);
    let middle = Identity::new("middle", Some(&root), as_ca_until(end));
    let renewed = middle.reissue(Some(&root), as_ca_until(end + 100 * DAY));
    let unrelated = Identity::new("middle", Some(&root), as_ca_until(end + 100 * DAY));
    let mut site = Site::new();
    site.set_port("port", None, None);
    for (issuer, chain, is_warned) in [
        (&middle, middle.pem.clone(), true),
        (&middle, unrelated.pem.clone() + &middle.pem, true),
        (&middle, middle.pem.clone() + &renewed, false),
        (&unrelated, unrelated.pem.clone() + &middle.pem, false),
    ] {
        site.write("port", &issuer.issue("port").with(&chain));
        let services = site.start();
        let warning = concerns(&services);
        let is_named = warning.contains("\"CN=middle\"") && warning.contains(&format_time(end));
        assert_eq!(
            (is_named, !warning.is_empty()),
            (is_warned, is_warned),
            "{warning}"
        );
        assert_eq!(
            services.report().status.certificates[0].expiry.expires_soon,
            is_warned
        );
        let of_checks = KeyPair::read(&site.file("port"), None).unwrap();
        assert_eq!(of_checks.expiry_warning().is_some(), is_warned);
    }
}

#[test]
fn an_expired_ca_of_servers_only_warns() {
    for (end, state) in [
        (SystemTime::now() - DAY, "expired on"),
        (SystemTime::now() + DAY, "expires on"),
    ] {
        let (mut site, root) = (Site::new(), Identity::new("root", None, as_ca_until(end)));
        site.write("ca", &root.pem);
        site.write("server", &root.issue("server").pem);
        site.set_servers(site.tls(None), false);
        let verifier = Verifier::new(&site.tls(None)).unwrap();
        let chain = read_certificates(&site.file("server")).unwrap();
        verifier
            .verify_chain(Some(&chain), &"localhost".try_into().unwrap())
            .unwrap();
        assert!(verifier.expiry_warning().unwrap().contains(state));
        assert!(find_warnings(&site.config).concat().contains(state));
        assert!(concerns(&site.start()).contains(state));
    }
}

#[test]
fn a_renewal_and_a_reload_wait_until_the_new_certificate_is_valid() {
    let mut site = Site::new();
    site.issue("port", "localhost");
    site.set_port("port", None, None);
    let mut services = site.start();
    let start = SystemTime::now() + Duration::from_secs(5);
    site.issue_with("port", "localhost", |it| it.not_before = start.into());
    let new = read_certificates(&site.file("port")).unwrap();
    services.replace(site.start());
    wait_for("the new certificate", || {
        let [client, _] = connect(&site.client(None), &port(&services)).unwrap();
        client.peer_certificates().unwrap() == new
    });
}
