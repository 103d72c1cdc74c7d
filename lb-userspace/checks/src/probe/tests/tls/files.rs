//! Messages about the files in `tls` and `headers`, at the start and while checks run.

use std::fs;
use std::time::SystemTime;

use lb_config::Config;

use super::*;
use crate::credentials::{check_files, format_time};

const DAY: Duration = Duration::from_hours(24);

#[test]
fn unusable_tls_files_are_configuration_errors() {
    let directory = tempdir().unwrap();
    let path = directory.path();
    let authority = Authority::new("ours");
    let expired = authority.issue_with(&["lb1"], |parameters| {
        parameters.not_before = date_time_ymd(2019, 1, 1);
        parameters.not_after = date_time_ymd(2020, 2, 3);
    });
    for (name, identity) in [
        ("lb", authority.issue(&["lb1"])),
        ("other", authority.issue(&["lb2"])),
        ("ended", expired),
    ] {
        let Identity { certificate, key } = identity;
        write_file(path, &format!("{name}.pem"), &certificate.pem());
        write_file(path, &format!("{name}.key"), &key.serialize_pem());
        let from_windows = format!(
            "\u{feff}{}\u{feff}{}",
            certificate.pem(),
            key.serialize_pem()
        );
        write_file(
            path,
            &format!("{name}.both"),
            &from_windows.replace('\n', "\r\n"),
        );
    }
    authority.file(path);
    let encrypted_key =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIIB\n-----END ENCRYPTED PRIVATE KEY-----\n";
    write_file(path, "locked.key", encrypted_key);
    write_file(path, "empty", "\n");
    write_file(path, "lines", "one\ntwo\n");
    let table = [
        (
            r#"tls = { ca_file = "D/ca.pem", certificate = "D/lb.pem", key = "D/lb.key" }"#,
            "",
        ),
        (
            r#"tls = { ca_file = "D/lb.both", certificate = "D/lb.both" }"#,
            "",
        ),
        (
            r#"tls = { ca_file = "D/none.pem" }"#,
            "3:63: D/none.pem does not exist; create it, or set another path",
        ),
        (
            r#"tls = { ca_file = "D" }"#,
            "3:63: D is not a regular file",
        ),
        (
            r#"tls = { ca_file = "D/lb.key" }"#,
            "3:63: D/lb.key contains no certificate",
        ),
        (
            r#"tls = { certificate = "D/lb.pem" }"#,
            "3:67: D/lb.pem contains no private key; set key = \"FILE\"",
        ),
        (
            r#"tls = { key = "D/other.key", certificate = "D/lb.pem" }"#,
            "3:59: D/other.key is not the private key of the certificate in D/lb.pem",
        ),
        (
            r#"tls = { key = "D/locked.key", certificate = "D/lb.pem" }"#,
            "3:59: D/locked.key has an encrypted private key",
        ),
        (
            r#"tls = { key = "D/ended.key", certificate = "D/ended.pem" }"#,
            "D/ended.pem has a certificate that expired on 2020-02-03 00:00:00 UTC; renew it",
        ),
        (
            r#"headers = { A = { file = "D/empty" } }"#,
            "3:70: D/empty is empty",
        ),
        (
            r#"headers = { A = { file = "D/lines" } }"#,
            "3:70: D/lines is not a valid header: the value contains a line break; write one line",
        ),
    ];
    let file = path.join("lb.toml");
    for (keys, expected) in table {
        let text = format!(
            "interface = \"eth0\"\n[pool.p]\ncheck = {{ type = \"https\", path = \"/readyz\", {keys} }}\n\
             server = [{{ name = \"n1\", address = \"10.0.0.11:6443\" }}]\n\
             [service.s]\nlisten = \"10.0.0.100:6443\"\npool = \"p\"\nroute = \"any\"\n"
        );
        let directory_name = path.display().to_string();
        fs::write(&file, text.replace("\"D", &format!("\"{directory_name}"))).unwrap();
        let message = match Config::load_with(&file, check_files) {
            Ok(_) => String::new(),
            Err(error) => error.to_string().replace(&directory_name, "D"),
        };
        assert!(message.contains(expected), "{keys}: {message}");
        assert_eq!(message.is_empty(), expected.is_empty(), "{keys}: {message}");
    }
}

/// Sets a validity period that started `age` ago and ends in `remaining`.
fn valid_for(age: Duration, remaining: Duration) -> impl Fn(&mut rcgen::CertificateParams) {
    move |parameters| {
        parameters.not_before = (SystemTime::now() - age).into();
        parameters.not_after = (SystemTime::now() + remaining).into();
    }
}

#[tokio::test]
async fn a_passed_check_warns_about_an_expiring_certificate() {
    let directory = tempdir().unwrap();
    let path = directory.path();
    let authority = Authority::new("ours");
    let mut tls = trust_ca_file(authority.file(path));
    let host_names = ["127.0.0.1"];
    for (age, remaining, expires_soon) in [
        (87 * DAY, 3 * DAY, true),
        (60 * DAY, 30 * DAY, false),
        // A certificate that is renewed every day.
        (DAY / 2, DAY / 2, false),
    ] {
        let end = SystemTime::now() + remaining;
        let identity = authority.issue_with(&host_names, |parameters| {
            valid_for(age, remaining)(parameters);
            parameters.not_after = end.into();
        });
        let server = start_tls_server(&identity, None, OK_RESPONSE).await;
        let report = check(&tls_pool(server.address, tls.clone())).await;
        let warning = match expires_soon {
            true => format!("; its certificate expires on {}", format_time(end)),
            false => String::new(),
        };
        assert_eq!(report.detail, format!("200 OK at /readyz{warning}"));
    }

    let client_identity = authority.issue_with(&["lb1"], valid_for(87 * DAY, 3 * DAY));
    tls.certificate = Some(write_file(
        path,
        "lb.pem",
        &client_identity.certificate.pem(),
    ));
    tls.key = Some(write_file(
        path,
        "lb.key",
        &client_identity.key.serialize_pem(),
    ));
    let server =
        start_tls_server(&authority.issue(&host_names), Some(&authority), OK_RESPONSE).await;
    let report = check(&tls_pool(server.address, tls)).await;
    let warning = "lb.pem expires on ";
    assert_outcome(&report, Outcome::Answered, "L7OK", warning);
}
