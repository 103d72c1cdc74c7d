//! Creates certificates for an example's servers and health checks with `openssl`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::address;

/// A certificate authority, and a certificate that it has signed. All servers and `lb` use this
/// certificate.
pub struct Certificates {
    pub authority: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Certificates {
    /// Creates the files in `directory`. The certificate is valid for the nodes, the VIP, and
    /// `name`.
    pub fn make(directory: &Path, name: &str) -> Result<Self> {
        let file = |name: &str| directory.join(name);
        let (authority, authority_key) = (file("ca.crt"), file("ca.key"));
        openssl("CN = authority", (&authority, &authority_key), &[])?;
        let ips = (1..=3).map(address::node).chain([address::VIP]);
        let ips: String = ips.map(|ip| format!(", IP:{ip}")).collect();
        let names = format!("subjectAltName = DNS:{name}{ips}");
        let (certificate, key) = (file("server.crt"), file("server.key"));
        let signed_by = ["-CA", text(&authority)?, "-CAkey", text(&authority_key)?];
        let not_a_ca = ["-addext", "basicConstraints = critical, CA:FALSE"];
        let arguments = [&signed_by[..], &not_a_ca, &["-addext", &names]].concat();
        openssl("CN = servers", (&certificate, &key), &arguments)?;
        Ok(Self {
            authority,
            certificate,
            key,
        })
    }
}

fn openssl(
    subject: &str,
    (certificate, key): (&Path, &Path),
    extra_arguments: &[&str],
) -> Result<()> {
    let mut command = Command::new("openssl");
    command.args([
        "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "90",
    ]);
    command.args(["-subj", &format!("/{}", subject.replace(' ', ""))]);
    command.arg("-out").arg(certificate);
    command.arg("-keyout").arg(key).args(extra_arguments);
    let output = command.output().context("cannot start openssl")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "openssl: {stderr}");
    Ok(())
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not valid UTF-8")
}
