//! Tests that the configuration's secrets are not in reports and error messages.

use std::fs;
use std::process::Command;

const SERVICE: &str = "[service.s]\nlisten = \"10.0.0.9:80\"\npool = \"p\"\nroute = \"any\"\n\
                       [pool.p]\nserver = [{ name = \"a\", address = \"10.0.0.1:80\" }]\n";

/// Runs `lb` with a file that has this text. Returns its output and its errors.
fn lb(arguments: &[&str], text: &str) -> (String, String) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("file"), text).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(arguments)
        .arg("file")
        .current_dir(&directory)
        .env("SECRET", "hunter22")
        .env("LB_SOCKET", "no.sock")
        // Without a path, `lb report` does not find the programs that examine the host.
        .env("PATH", directory.path())
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr))
}

#[test]
fn a_report_hides_variables_and_tokens_in_paths() {
    let keys = r#"check = { type = "http", path = "/${env:SECRET}", expect_body = "${env:SECRET}" }
        role = { leader = "/a?token=hunt3r", replica = "/b?lag=16MB" }"#;
    let (report, _) = lb(&["report", "-f"], &format!("{SERVICE}{keys}"));
    assert!(
        report.contains("/a?token=…") && report.contains("/b?lag=16MB"),
        "{report}"
    );
    assert!(!report.contains("hunt"), "{report}");
}

#[test]
fn problems_of_a_file_do_not_quote_secrets() {
    for keys in [
        r#"check = { type = "http", path = "health/${env:SECRET}" }"#,
        r#"check = { type = "http", path = "health?token=hunter22" }"#,
        r#"check = { type = "${env:SECRET}" }"#,
        r#"check = { type = "tcp", expect = { regex = "(${env:SECRET}" } }"#,
        r#"check = { type = "http", path = "/", headers = { "X-Token: hunter22" = "" } }"#,
        r#"check = { type = "http" }
        role = { leader = { body = "a" }, replica = { body = "b" }, path = "/", post = "{hunter22" }"#,
    ] {
        let (_, problems) = lb(&["check", "-f"], &format!("{SERVICE}{keys}"));
        assert!(problems.starts_with("file:"), "{keys}: {problems}");
        assert!(!problems.contains("hunt"), "{problems}");
    }
}

#[test]
fn comments_and_warnings_of_an_import_do_not_quote_secrets() {
    for line in [
        "stats auth admin:hunter22",
        "tcp-check send \"AUTH hunter22",
        "http-request set-header X-Token \"${SECRET}\"",
        "http-check unknown hdr Authorization hunter22",
        "unknown /health?token=hunter22 \u{202e}",
    ] {
        let text =
            format!("listen l\n mode http\n bind 10.0.0.9:80\n server a 10.0.0.1:80\n {line}\n");
        let (output, warnings) = lb(&["import"], &text);
        let both = output + &warnings;
        assert!(
            !both.contains("hunt") && !both.contains('\u{202e}'),
            "{both}"
        );
    }
}

#[test]
fn passwords_in_urls_and_queries_are_hidden() {
    for keys in [
        r#"server = ["redis://:hunter22@10.0.0.1"]"#,
        r#"server = ["redis://hunter22@10.0.0.1:6379"]"#,
        r#"server = ["host=db1 password='a hunter22'"]"#,
        "server = ['10.0.0.1']\ncheck.query = ['AUTH app hunter22', 'INFO replication']",
    ] {
        let text = format!("{SERVICE}check.type = 'tcp'\n[pool.q]\nsystem = 'redis'\n{keys}");
        let (report, _) = lb(&["report", "-f"], &text);
        assert!(report.contains('…') && !report.contains("hunt"), "{report}");
    }
    let (report, _) = lb(
        &["report", "--config=redis://:hunter22@db1", "--socket"],
        "",
    );
    assert!(report.contains('…') && !report.contains("hunt"), "{report}");
    let url = "redis://:hunter22@db1";
    for arguments in [
        &["init", "host=db1 password=hunter22"][..],
        &["status", url],
        &["import", url],
    ] {
        let (_, error) = lb(arguments, "");
        assert!(error.contains('…') && !error.contains("hunt"), "{error}");
    }
}
