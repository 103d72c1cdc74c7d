//! Files as OpenSSL writes them, and the messages about wrong ones.

use std::io::{self, BufRead as _, BufReader};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use lb_tls::rustls::ClientConnection;
use lb_tls::rustls::pki_types::ServerName;
use lb_tls::{Services, Verifier, explain_tls_error, find_warnings, read_certificates};
use rcgen::{DnType, ExtendedKeyUsagePurpose, date_time_ymd};

use crate::site::{Site, concerns, connect, port};

/// `sign NAME EXTENSIONS` issues NAME.pem for NAME.key, with the intermediate CA.
const SCRIPT: &str = r#"set -e
printf '[req]\ndistinguished_name=none\n[none]\n' >empty.cnf; export OPENSSL_CONF=$PWD/empty.cnf
ec() { openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:${2:-P-256} -out $1.key; }
sign() {
    echo "$2" >extensions
    openssl req -new -key $1.key -subj /CN=${4:-localhost} |
        openssl x509 -req -CA ${3:-middle}.pem -CAkey ${3:-middle}.key -set_serial 1 -days 90 -extfile extensions -out $1.pem
    cat $1.pem middle.pem >$1.chain
}
name=subjectAltName=DNS:localhost ca=basicConstraints=CA:TRUE
ec root; openssl req -x509 -key root.key -subj /CN=root -addext $ca -out root.pem; cp root.pem ca
ec middle; sign middle $ca root middle
for curve in P-256 P-384 P-521 secp256k1; do ec $curve $curve; done
openssl genrsa -out rsa.key 2048; openssl rsa -in rsa.key -traditional -out pkcs1.key
openssl genrsa -out short.key 1024
openssl ecparam -name prime256v1 -genkey -out sec1.key
openssl genpkey -algorithm ed25519 -out ed25519.key
for key in P-256 P-384 P-521 secp256k1 rsa pkcs1 short sec1 ed25519; do sign $key $name; done
cat rsa.key rsa.chain >key-first
sed 's/$/\r/' sec1.chain sec1.key >crlf
printf %s "$(cat P-256.chain root.pem P-256.key)" >no-line-end
for part in P-256.pem middle.pem P-256.key; do printf %s "$(cat $part)"; done >joined
openssl pkcs12 -export -in rsa.chain -inkey rsa.key -passout pass: -out rsa.p12
openssl pkcs12 -in rsa.p12 -passin pass: -nodes -out attributes
mkdir live; ln -s ../P-256.chain live/fullchain.pem; ln -s ../P-256.key live/privkey.pem
cat middle.pem P-256.pem >reversed
head -c 300 P-256.pem >half
openssl x509 -in P-256.pem -outform der -out certificate.der; openssl pkey -in P-256.key -outform der -out key.der
openssl pkey -in P-256.key -aes128 -passout pass:tulip -out encrypted.key
openssl rsa -in rsa.key -traditional -aes128 -passout pass:tulip | cat rsa.pem - >encrypted.both
ec only-cn; sign only-cn basicConstraints=CA:FALSE
ec is-ca; sign is-ca "$name
$ca"
ec self; openssl req -x509 -key self.key -subj /CN=localhost -addext $ca -addext $name -out self.pem
"#;

/// OpenSSL 3.2 and later do not write this version by default.
pub const VERSION_1: &str = include_str!("version-1.pem");

/// Returns a site with the files of [`SCRIPT`], or `None` if the test is skipped.
fn create_files() -> Option<Site> {
    let site = run_script(SCRIPT)?;
    site.write("v1", VERSION_1);
    Some(site)
}

/// Returns a site in which a script with `openssl` has run, or `None` if the test is skipped.
pub fn run_script(script: &str) -> Option<Site> {
    if Command::new("openssl").arg("version").output().is_err() {
        assert!(
            std::env::var_os("CI").is_none(),
            "this test requires openssl"
        );
        eprintln!("SKIPPED: this test requires openssl");
        return None;
    }
    let site = Site::new();
    let output = Command::new("sh")
        .args(["-c", script])
        .current_dir(&site.directory)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Some(site)
}

#[test]
fn the_usual_files_are_served() {
    let Some(mut site) = create_files() else {
        return;
    };
    for (certificate, key) in [
        ("P-256.chain", Some("P-256.key")),
        ("P-384.chain", Some("P-384.key")),
        ("P-521.chain", Some("P-521.key")),
        ("rsa.chain", Some("rsa.key")),
        ("pkcs1.chain", Some("pkcs1.key")),
        ("sec1.chain", Some("sec1.key")),
        ("ed25519.chain", Some("ed25519.key")),
        ("live/fullchain.pem", Some("live/privkey.pem")),
        ("key-first", None),
        ("key-first", Some("key-first")),
        ("crlf", None),
        ("no-line-end", None),
        ("joined", None),
        ("attributes", None),
    ] {
        site.set_port(certificate, key, None);
        assert_eq!(site.check(), "", "{certificate}");
        let connected = connect(&site.client(None), &port(&site.start()));
        assert!(connected.is_ok(), "{certificate}: {connected:?}");
        let warnings = find_warnings(&site.config).concat();
        assert_eq!(warnings.contains("Chrome"), certificate == "P-521.chain");
    }
    // That is what `openssl req -x509` writes, and most clients accept it.
    site.set_port("self.pem", Some("self.key"), None);
    assert_eq!(site.check(), "");
    assert!(find_warnings(&site.config)[0].contains("self.pem has a certificate with CA:TRUE"));
}

#[test]
fn a_server_can_use_p521_in_tls_1_2() {
    let Some(site) = create_files() else {
        return;
    };
    let mut server = Command::new("openssl")
        .args("s_server -accept 127.0.0.1:0 -naccept 1 -www -tls1_2 -groups P-521".split(' '))
        .args("-cert P-521.pem -cert_chain middle.pem -key P-521.key".split(' '))
        .current_dir(&site.directory)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned()));
    let client = ClientConnection::new(site.client(None).into(), "localhost".try_into().unwrap());
    let result = TcpStream::connect(address.unwrap())
        .and_then(|mut socket| client.unwrap().complete_io(&mut socket));
    server.kill().unwrap();
    server.wait().unwrap();
    result.unwrap();
}

#[test]
fn a_wrong_file_is_named_with_the_cause_and_the_cure() {
    let Some(mut site) = create_files() else {
        return;
    };
    site.issue_with("client", "localhost", |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]
    });
    for (certificate, key, expected) in [
        (
            "v1",
            None,
            [
                "D/v1 has a certificate in the obsolete format X.509 v1",
                "subjectAltName",
            ],
        ),
        (
            "is-ca.pem",
            Some("is-ca.key"),
            [
                "D/is-ca.pem has the certificate of a CA (CA:TRUE)",
                "CA:FALSE",
            ],
        ),
        (
            "only-cn.pem",
            Some("only-cn.key"),
            [
                "D/only-cn.pem has a certificate without a subjectAltName",
                "DNS:localhost",
            ],
        ),
        (
            "client",
            None,
            [
                "D/client has a certificate that is not for servers",
                "serverAuth",
            ],
        ),
        (
            "reversed",
            Some("P-256.key"),
            [
                "D/reversed has its certificates in the wrong order",
                "number 2",
            ],
        ),
        (
            "half",
            Some("P-256.key"),
            ["D/half is not valid PEM", "copy"],
        ),
        (
            "certificate.der",
            Some("P-256.key"),
            ["D/certificate.der is binary", "x509 -inform der"],
        ),
        ("rsa.p12", None, ["D/rsa.p12 is binary", "openssl pkcs12"]),
        (
            "P-256.pem",
            Some("key.der"),
            ["D/key.der is binary", "pkey -inform der"],
        ),
        (
            "P-256.pem",
            Some("encrypted.key"),
            [
                "D/encrypted.key has an encrypted private key",
                "openssl pkey",
            ],
        ),
        (
            "encrypted.both",
            None,
            [
                "D/encrypted.both has an encrypted private key",
                "openssl pkey",
            ],
        ),
        (
            "P-256.pem",
            Some("rsa.key"),
            ["D/rsa.key is not the private key", "D/P-256.pem"],
        ),
        (
            "short.pem",
            Some("short.key"),
            ["D/short.key has a private key that lb cannot use", "2048"],
        ),
        (
            "secp256k1.pem",
            Some("secp256k1.key"),
            [
                "D/secp256k1.key has a private key that lb cannot use",
                "P-256",
            ],
        ),
    ] {
        site.set_port(certificate, key, None);
        let error = site.check();
        assert!(
            error.starts_with(expected[0]) && error.contains(expected[1]),
            "{certificate}: {error}"
        );
        assert!(Services::read(&site.config).is_err(), "{certificate}");
    }
}

#[test]
fn a_wrong_certificate_of_a_server_is_explained() {
    let Some(site) = create_files() else {
        return;
    };
    let verifier = Verifier::new(&site.tls(None)).unwrap();
    for (file, expected) in [
        ("v1", "obsolete format X.509 v1"),
        ("is-ca.chain", "is that of a CA (CA:TRUE)"),
        ("only-cn.chain", "a name in the CN does not count"),
        ("self.pem", "the server's own if it is self-signed"),
    ] {
        let chain = read_certificates(&site.file(file)).unwrap();
        let error =
            verifier.verify_chain(Some(&chain), &ServerName::try_from("localhost").unwrap());
        let explanation = explain_tls_error(&io::Error::other(error.unwrap_err())).unwrap();
        assert!(explanation.contains(expected), "{file}: {explanation}");
    }
}

#[test]
fn an_expired_certificate_fails_the_check_but_not_the_start() {
    let mut site = Site::new();
    site.issue_with("port", "localhost", |it| {
        it.not_after = date_time_ymd(2020, 2, 3)
    });
    site.set_port("port", None, None);
    assert_eq!(
        site.check(),
        "D/port has a certificate that expired on 2020-02-03 00:00:00 UTC; renew it"
    );
    assert!(
        concerns(&site.start()).contains("/port expired on 2020-02-03 00:00:00 UTC. Renew it.")
    );
    site.issue_with("port", "localhost", |it| {
        it.not_before = date_time_ymd(3000, 2, 3)
    });
    assert!(site.check().contains("not valid before 3000-02-03"));
}

#[test]
fn the_certificate_for_requests_carries_no_rights() {
    let mut site = Site::new();
    site.issue("checks", "lb");
    site.issue("own", "lb");
    site.issue_with("named", "lb", |it| {
        it.distinguished_name.push(DnType::CommonName, "root")
    });
    site.write("copy", &site.read("checks"));
    site.write("v1", VERSION_1);
    let key = rcgen::KeyPair::from_pem(
        site.read("checks")
            .split_once("END CERTIFICATE-----\n")
            .unwrap()
            .1,
    )
    .unwrap();
    let same_key = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    site.write("same-key", &(same_key.pem() + &key.serialize_pem()));
    let of_checks = site.tls(Some("checks"));
    site.config.pools.values_mut().next().unwrap().check.tls = Some(of_checks);
    let shared = "has the same key as the certificate of the checks in D/checks";
    for (file, refuses_common_name, expected) in [
        ("own", true, ""),
        ("named", false, ""),
        ("v1", false, ""),
        ("named", true, "D/named has a certificate with CN=root"),
        ("copy", false, shared),
        ("same-key", false, shared),
        // Without a CN, the checks have no rights either.
        ("copy", true, ""),
    ] {
        site.set_servers(site.tls(Some(file)), refuses_common_name);
        let error = site.check();
        assert!(error.contains(expected), "{file}: {error}");
        assert_eq!(
            error.contains("ports at layer 4"),
            !expected.is_empty(),
            "{file}: {error}"
        );
        assert_eq!(
            Services::read(&site.config).is_ok(),
            expected.is_empty(),
            "{file}"
        );
    }
}
