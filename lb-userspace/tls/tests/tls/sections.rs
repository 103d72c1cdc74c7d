//! Each certificate and each revocation list in a file is used, refused, or named in a warning.

use std::fs;

use lb_config::Certificate;
use lb_tls::rustls::pki_types::CertificateDer;
use lb_tls::rustls::pki_types::pem::{PemObject as _, SectionKind};
use lb_tls::{KeyPair, Verifier, WebCertificate, find_warnings};

use crate::authority::Identity;
use crate::site::Site;

type Edit = fn(&str) -> Vec<u8>;

/// A file with only these edits must be valid.
const HARMLESS: [Edit; 7] = [
    |pem| pem.into(),
    |pem| pem.trim_end().into(),
    |pem| pem.replace('\n', "\r\n").into(),
    |pem| format!("\u{feff}{pem}").into(),
    |pem| {
        [
            b"Bag Attributes\n    friendlyName: caf\xe9\n",
            pem.as_bytes(),
            b"\n----\n",
        ]
        .concat()
    },
    |pem| format!("\n# A comment\n{pem}").into(),
    |pem| {
        format!(
            "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n{pem}"
        )
        .into()
    },
];

const HARMFUL: [Edit; 12] = [
    |pem| prefix_lines(pem, "  "),
    |pem| prefix_lines(pem, "# "),
    |pem| format!("certificate   {pem}").into(),
    |pem| pem.replace('\n', " ").into(),
    |pem| format!("{pem:?}").into(),
    |pem| pem[1..].into(),
    |pem| pem[..pem.len() / 2].into(),
    |pem| {
        pem.replace("BEGIN ", "BEGIN TRUSTED ")
            .replace("END ", "END TRUSTED ")
            .into()
    },
    |pem| keep_lines(pem, |index, _| index != 2),
    |pem| keep_lines(pem, |index, _| index != 0),
    |pem| {
        [
            &b"\n"[..],
            &keep_lines(pem, |_, line| !line.starts_with('-')),
        ]
        .concat()
    },
    |pem| {
        <(SectionKind, Vec<u8>)>::from_pem_slice(pem.as_bytes())
            .unwrap()
            .1
    },
];

fn prefix_lines(pem: &str, prefix: &str) -> Vec<u8> {
    let lines = pem.split_inclusive('\n');
    String::from_iter(lines.flat_map(|line| [prefix, line])).into()
}

fn keep_lines(pem: &str, keep: fn(usize, &str) -> bool) -> Vec<u8> {
    let lines = pem.split_inclusive('\n').enumerate();
    String::from_iter(lines.filter_map(|(index, line)| keep(index, line).then_some(line))).into()
}

fn to_der(identity: &Identity) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(identity.pem.as_bytes()).unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Port,
    Key,
    Web,
    Checks,
    Requests,
    ClientCas,
    ServerCas,
    CasOfChecks,
}

/// Returns a site that has `file` at this place, and the error about that file.
fn create_site(place: Place, own: &Identity, file: &[u8]) -> (Site, Option<String>) {
    let mut site = Site::new();
    fs::write(site.file("file").path, file).unwrap();
    site.write("own", &own.pem);
    site.issue("port", "localhost");
    let mut tls = site.tls(Some("file"));
    if matches!(place, Place::ServerCas | Place::CasOfChecks) {
        tls.ca_file = tls.certificate.take();
    }
    let mut error = None;
    match place {
        Place::Port => site.set_port("file", None, None),
        Place::Key => site.set_port("own", Some("file"), None),
        Place::ClientCas => site.set_port("port", None, Some("file")),
        Place::Requests | Place::ServerCas => site.set_servers(tls, false),
        Place::Checks | Place::CasOfChecks => {
            error = Verifier::new(&tls).err().or(KeyPair::of_client(&tls).err());
            site.config.pools.values_mut().next().unwrap().check.tls = Some(tls);
        }
        Place::Web => {
            let (chain, key) = (site.file("file"), site.file("file"));
            error = WebCertificate::check(
                site.config
                    .web
                    .certificate
                    .insert(Certificate { chain, key }),
            )
            .err();
        }
    }
    let error = error.map_or_else(|| site.check(), |it| it.to_string());
    (site, Some(error).filter(|it| !it.is_empty()))
}

#[test]
fn no_certificate_and_no_list_is_skipped_in_silence() {
    use Place::*;
    let cas = ["first", "second", "third"].map(Identity::root);
    let (own, former) = (cas[0].issue("own"), cas[0].issue("former"));
    let list = cas[0].revoke(&[&former]);
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let place = random
            .choice([
                Port,
                Key,
                Web,
                Checks,
                Requests,
                ClientCas,
                ServerCas,
                CasOfChecks,
            ])
            .unwrap();
        let has_list = random.bool();
        let mut parts = Vec::from_iter(cas.iter().map(|it| it.pem.clone()));
        parts.extend(has_list.then(|| list.clone()));
        random.shuffle(&mut parts);
        let harmed = random.bool().then(|| random.usize(..parts.len()));
        let mut file = own.pem.clone().into_bytes();
        for (index, part) in parts.iter().enumerate() {
            let edits = if harmed == Some(index) {
                &HARMFUL[..]
            } else {
                &HARMLESS
            };
            file.extend(random.choice(edits).unwrap()(part));
        }
        file.extend(own.key().bytes());

        let (site, error) = create_site(place, &own, &file);
        let case = format!(
            "seed {seed}, {place:?}:\n{}",
            String::from_utf8_lossy(&file)
        );
        if let Some(error) = error {
            assert!(
                harmed.is_some() && error.contains("/file "),
                "{error}, {case}"
            );
            continue;
        }
        let warnings = find_warnings(&site.config).concat();
        if warnings.contains("lines that begin with #") {
            assert!(harmed.is_some(), "{case}");
            continue;
        }
        for ca in &cas {
            let peer = ca.issue("peer");
            let is_used = match place {
                Port | Web | Checks | Requests => {
                    let pair = KeyPair::read(&site.file("file"), None).unwrap();
                    pair.certified().cert.contains(&to_der(ca))
                }
                Key => warnings.matches("has the certificate").count() == cas.len(),
                ClientCas => site.refuse(&peer.with("")).is_empty(),
                ServerCas | CasOfChecks => {
                    let mut tls = site.tls(None);
                    tls.ca_file = Some(site.file("file"));
                    let (verifier, name) = (
                        Verifier::new(&tls).unwrap(),
                        "localhost".try_into().unwrap(),
                    );
                    verifier.verify_chain(Some(&[to_der(&peer)]), &name).is_ok()
                }
            };
            assert!(is_used, "{case}");
        }
        let is_list_known = match place {
            ClientCas => site.refuse(&former.with("")).contains("is revoked"),
            _ => warnings.contains("revocation list of \"CN=first\""),
        };
        assert_eq!(is_list_known, has_list, "{case}");
    }
}
