//! Compares with `openssl verify` which peers pass, for the files that the usual tools make.

use std::process::Command;
use std::sync::Arc;
use std::{fs, io};

use lb_config::Tls;
use lb_tls::rustls::server::ServerConnection;
use lb_tls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use lb_tls::rustls::{ClientConnection, ServerConfig, version};
use lb_tls::{
    KeyPair, Verifier, client_config, crypto_provider, explain_tls_error, find_warnings,
    read_certificates,
};

use crate::files::{VERSION_1, run_script};
use crate::site::{Site, shake_hands};

/// Creates files like those in the folder `tools`, and others. `req` has the usual `openssl.cnf`.
const SCRIPT: &str = r#"set -e
mkdir openssl; cd openssl
printf '[req]\ndistinguished_name=none\nx509_extensions=ca\n[none]\n[ca]\nbasicConstraints=critical,CA:TRUE\n' >req.cnf
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=30\n' >ca.cnf; : >index
req() { name=$1; shift; openssl req -config req.cnf -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$name -keyout $name.key "$@"; }
sign() {
    name=$1; echo "$2" >extensions; shift 2
    req $name | openssl x509 -req -CA ca -CAkey ca.key -CAcreateserial -extfile extensions "$@" >$name
    cat $name.key >>$name
}
req ca -x509 -out ca
host=subjectAltName=DNS:localhost
for it in server client revoked; do sign $it $host; done
sign sha1 $host -sha1
sign is-ca "$host
basicConstraints=CA:TRUE"
req self-signed -x509 -out self-signed; cat self-signed.key >>self-signed
openssl ca -config ca.cnf -cert ca -keyfile ca.key -revoke revoked
openssl ca -config ca.cnf -cert ca -keyfile ca.key -gencrl -out list.pem
"#;
const TOOLS: [&str; 4] = ["openssl", "cfssl", "keytool", "vault"];

fn create_site() -> Option<Site> {
    let tools = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tls/tools");
    let mut site = run_script(&format!("cp -r '{tools}'/*/ . && {SCRIPT}"))?;
    site.write("v1", VERSION_1);
    site.issue("port", "localhost");
    site.set_port("port", None, Some("trusted"));
    Some(site)
}

/// Joins files as `cat` does, into the file `trusted`.
fn trust(site: &Site, files: &[&str]) {
    let parts = files
        .iter()
        .map(|name| fs::read(site.file(name).path).unwrap());
    fs::write(site.file("trusted").path, Vec::from_iter(parts).concat()).unwrap();
}

/// Returns true if OpenSSL accepts a certificate, and why `lb` refuses it.
fn judge(site: &Site, trusted: &[&str], peer: &str, is_client: bool) -> (bool, String) {
    trust(site, trusted);
    // OpenSSL refuses sections that are joined in one line.
    let separated = Vec::from_iter(trusted.iter().map(|name| site.read(name))).join("\n");
    site.write("separated", &separated);
    let options = match is_client {
        true if separated.contains("X509 CRL") => "-purpose sslclient -crl_check",
        true => "-purpose sslclient",
        false => "-purpose sslserver -verify_hostname localhost",
    };
    let openssl = Command::new("openssl")
        .args("verify -no-CApath -no-CAstore -CAfile separated -auth_level 2".split(' '))
        // The lists in the folder `tools` expire.
        .arg("-no_check_time")
        .args(options.split(' ').chain([peer]))
        .current_dir(&site.directory)
        .output();
    let refusal = if is_client {
        site.refuse(&site.read(peer))
    } else {
        let tls = Tls {
            ca_file: Some(site.file("trusted")),
            ..Tls::default()
        };
        let (chain, name) = (
            read_certificates(&site.file(peer)).unwrap(),
            "localhost".try_into().unwrap(),
        );
        let error = Verifier::new(&tls)
            .unwrap()
            .verify_chain(Some(&chain), &name)
            .err();
        error
            .and_then(|it| explain_tls_error(&io::Error::other(it)))
            .unwrap_or_default()
    };
    (openssl.unwrap().status.success(), refusal)
}

#[test]
fn the_same_peers_pass_as_with_openssl() {
    let Some(site) = create_site() else {
        return;
    };
    let compare = |trusted: &[&str], peer: &str, is_client, passes| {
        let (openssl, refusal) = judge(&site, trusted, peer, is_client);
        assert_eq!(
            (openssl, refusal.is_empty()),
            (passes, passes),
            "{peer} with {trusted:?}: {refusal}"
        );
    };
    for (index, tool) in TOOLS.iter().enumerate() {
        let [ca, list, server, client, revoked] =
            ["ca", "list.pem", "server", "client", "revoked"].map(|name| format!("{tool}/{name}"));
        let other = format!("{}/ca", TOOLS[(index + 1) % TOOLS.len()]);
        compare(&[&ca, &other], &server, false, true);
        compare(&[&other], &server, false, false);
        compare(&[&ca, &other], &revoked, true, true);
        compare(&[&other], &client, true, false);
        compare(&[&ca, &list], &client, true, true);
        compare(&[&ca, &list], &revoked, true, false);
        let warnings = find_warnings(&site.config);
        assert!(
            warnings.iter().all(|it| it.contains("outdated")),
            "{warnings:?}"
        );
    }
    compare(&["cfssl/ca"], "cfssl/server", true, false);
    compare(&["cfssl/ca"], "cfssl/client", false, false);
    compare(&["openssl/ca"], "openssl/sha1", true, false);
    for listed in ["openssl/self-signed", "keytool/self-signed", "v1"] {
        compare(&["openssl/ca", listed], listed, true, true);
        compare(&["openssl/ca"], listed, true, false);
    }
}

#[test]
fn each_difference_from_openssl_has_a_cure() {
    let Some(site) = create_site() else {
        return;
    };
    site.write("issued-v1", include_str!("issued-version-1.pem"));
    site.write("its-ca", include_str!("issued-version-1-ca.pem"));
    for (ca, peer, is_client, cure) in [
        (
            "openssl/ca",
            "openssl/is-ca",
            true,
            "CA:FALSE, or put the certificate itself into `client_ca_file`",
        ),
        (
            "openssl/ca",
            "openssl/is-ca",
            false,
            "CA:FALSE, or put the certificate itself into `ca_file`",
        ),
        (
            "its-ca",
            "issued-v1",
            true,
            "v3, or put the certificate itself into `client_ca_file`",
        ),
        (
            "its-ca",
            "issued-v1",
            false,
            "v3, or put the certificate itself into `ca_file`",
        ),
    ] {
        let (openssl, refusal) = judge(&site, &[ca], peer, is_client);
        assert!(openssl && refusal.contains(cure), "{peer}: {refusal}");
        assert_eq!(judge(&site, &[ca, peer], peer, is_client).1, "", "{peer}");
    }
    for tool in &TOOLS[1..] {
        trust(&site, &[&format!("{tool}/ca"), &format!("{tool}/list")]);
        assert!(
            site.check().contains("`openssl crl -inform der`"),
            "{tool}: {}",
            site.check()
        );
    }
}

#[test]
fn a_server_with_version_1_proves_that_it_has_the_key() {
    let site = Site::new();
    site.write("v1", VERSION_1);
    site.issue("other", "localhost");
    let read = |name| KeyPair::read(&site.file(name), None).unwrap().certified();
    let listed = Tls {
        ca_file: Some(site.file("v1")),
        ..Tls::default()
    };
    let unverified = Tls {
        verify: false,
        ..Tls::default()
    };
    for tls in [listed, unverified] {
        for (version, key) in [&version::TLS12, &version::TLS13]
            .into_iter()
            .flat_map(|it| [(it, "v1"), (it, "other")])
        {
            let pair = CertifiedKey::new(read("v1").cert.clone(), read(key).key.clone());
            let server = ServerConfig::builder_with_provider(crypto_provider())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(pair)));
            let client = client_config(Arc::new(Verifier::new(&tls).unwrap()), None).unwrap();
            let result = shake_hands(
                ClientConnection::new(client.into(), "localhost".try_into().unwrap()).unwrap(),
                ServerConnection::new(server.into()).unwrap(),
            );
            assert_eq!(result.is_ok(), key == "v1", "{version:?}: {result:?}");
        }
    }
}
