//! The clients that `client_ca_file` admits.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use lb_tls::find_warnings;
use rcgen::{ExtendedKeyUsagePurpose, IsCa};

use crate::authority::{DAY, Identity, as_ca, as_ca_until};
use crate::port::is_resumed;
use crate::site::{Site, concerns, connect, port, wait_for};

#[track_caller]
fn expect(cas: &[&str], client: &str, refusal: &str) {
    let found = Site::with_clients(&cas.concat()).refuse(client);
    assert!(
        found.contains(refusal) && found.is_empty() == refusal.is_empty(),
        "{found:?}"
    );
}

/// Returns the warnings of `lb check`, after testing that `lb status` has as many.
#[track_caller]
fn warnings(cas: &[&str]) -> String {
    let site = Site::with_clients(&cas.concat());
    let warnings = find_warnings(&site.config);
    assert_eq!(concerns(&site.start()).lines().count(), warnings.len());
    warnings.concat()
}

#[test]
fn a_list_only_refuses_the_clients_that_its_own_ca_has_revoked() {
    let [root, other, namesake] = ["root", "other", "root"].map(Identity::root);
    let (first, second) = (root.issue("first"), root.issue("second"));
    let lists = root.revoke(&[&first]) + &root.revoke(&[&second]);
    let cas = [&*lists, &namesake.pem, &root.pem, &other.pem];
    expect(&cas, &first.with(""), "certificate \"CN=first\" is revoked");
    expect(&cas, &second.with(""), "is revoked");
    expect(&cas, &root.issue("third").with(""), "");
    // These have the serial number of a revoked client.
    expect(&cas, &other.issue("first").with(""), "");
    expect(&cas, &namesake.issue("first").with(""), "");
    assert_eq!(warnings(&cas), "");

    let error = Site::with_clients(&(lists + &namesake.pem)).check();
    assert!(error.contains("without a valid signature"), "{error}");
}

#[test]
fn a_revoked_intermediate_admits_no_client() {
    let root = Identity::root("root");
    let middle = Identity::new("middle", Some(&root), as_ca);
    let (client, list) = (middle.issue("client"), root.revoke(&[&middle]));
    let revoked = "CA \"CN=middle\" is revoked";
    for sent in ["", &middle.pem] {
        expect(&[&root.pem, &middle.pem], &client.with(sent), "");
        expect(
            &[&root.pem, &middle.pem, &list],
            &client.with(sent),
            revoked,
        );
        expect(&[&middle.pem, &list], &client.with(sent), revoked);
    }
    let whole = client.with(&middle.pem);
    expect(&[&root.pem, &list], &whole, revoked);
    let cas = [&*root.pem, &middle.revoke(&[&client])];
    expect(&cas, &whole, "certificate \"CN=client\" is revoked");
    assert!(warnings(&cas).contains("cannot verify the list"));
}

#[test]
fn an_outdated_list_warns_and_still_applies() {
    let root = Identity::root("root");
    let former = root.issue("former");
    let cas = [
        &*root.pem,
        &root.revoke_until(&[&former], SystemTime::now() - DAY),
    ];
    expect(&cas, &root.issue("client").with(""), "");
    expect(&cas, &former.with(""), "is revoked");
    assert!(warnings(&cas).contains("outdated revocation list of \"CN=root\""));
    assert_eq!(warnings(&[cas[0], cas[1], &root.revoke(&[&former])]), "");
}

#[test]
fn a_new_list_ends_resumption() {
    let root = Identity::root("root");
    let former = root.issue("former");
    let sites = ["clients", "lists"].map(|file| {
        let mut site = Site::with_clients(&root.pem);
        site.write("client", &former.with(""));
        site.write("lists", &root.revoke(&[]));
        let lists = site.file("lists");
        Arc::make_mut(site.service().tls.as_mut().unwrap()).client_crl_file = Some(lists);
        let (port, client) = (port(&site.start()), site.client(Some("client")));
        assert!(!is_resumed(&client, &port) && is_resumed(&client, &port));
        site.write(file, &(site.read(file) + &root.revoke(&[&former])));
        (site, port, client)
    });
    for (_, port, client) in &sites {
        wait_for("the rejection", || connect(client, port).is_err());
    }
}

#[test]
fn an_expired_ca_admits_no_client_unless_it_is_renewed() {
    let root = Identity::new("root", None, as_ca_until(SystemTime::now() - DAY));
    let middle = Identity::new("middle", Some(&root), as_ca);
    let (other, renewed) = (
        Identity::root("other"),
        root.reissue(None, as_ca_until(SystemTime::now() + 100 * DAY)),
    );
    let cas = [&*root.pem, &middle.pem, &other.pem];
    for client in [root.issue("client"), middle.issue("client")] {
        expect(&cas, &client.with(""), "CA \"CN=root\" expired on");
        expect(&[&cas.concat(), &renewed], &client.with(""), "");
    }
    expect(&cas, &other.issue("client").with(""), "");
    assert!(warnings(&cas).contains("\"CN=root\", which expired on"));
    assert_eq!(warnings(&[&cas.concat(), &renewed]), "");
}

#[test]
fn a_ca_warns_before_it_expires_and_then_ends_resumption() {
    let site = Site::with_clients("");
    // The first handshake of a process can be slow.
    assert_eq!(
        Site::with_clients(&site.read("ca")).refuse(&site.read("port")),
        ""
    );
    let root = Identity::new(
        "root",
        None,
        as_ca_until(SystemTime::now() + Duration::from_secs(4)),
    );
    site.write("clients", &root.pem);
    site.write("client", &root.issue("client").with(""));
    let (services, client) = (site.start(), site.client(Some("client")));
    assert!(concerns(&services).contains("\"CN=root\", which expires on"));
    let port = port(&services);
    assert!(!is_resumed(&client, &port) && is_resumed(&client, &port));
    thread::sleep(Duration::from_secs(5));
    assert!(connect(&client, &port).is_err());
}

#[test]
fn a_listed_client_is_admitted_within_its_dates_and_issues_no_others() {
    let partner = Identity::root("partner");
    expect(&[&partner.pem], &partner.with(""), "");
    expect(
        &[&partner.pem],
        &Identity::root("partner").with(""),
        "is not in `client_ca_file`",
    );
    let expired = Identity::new("partner", None, as_ca_until(SystemTime::now() - DAY));
    expect(&[&expired.pem], &expired.with(""), "expired on");
    let server = Identity::new("server", None, |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
    });
    expect(&[&server.pem], &server.with(""), "clientAuth");

    let root = Identity::root("root");
    let former = root.issue("former");
    expect(
        &[&root.pem, &former.pem, &root.revoke(&[&former])],
        &former.with(""),
        "is revoked",
    );
    for is_ca in [IsCa::NoCa, IsCa::ExplicitNoCa] {
        let listed = Identity::new("listed", None, |it| it.is_ca = is_ca);
        expect(&[&listed.pem], &listed.with(""), "");
        expect(&[&listed.pem], &listed.issue("admin").with(""), "is no CA");
    }
}
