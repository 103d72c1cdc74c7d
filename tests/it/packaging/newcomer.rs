//! The README's first command in a clean Debian 13, which has neither Debian's Rust nor LLVM.

use std::process::Command;

use lb_tests::privileged;

use super::debian::package_file;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The user comes first, and so has to install everything. The other runs reuse that build.
const TOURS: &str = r#"
    runuser -u newcomer -- cargo xtask run --tour
    test -z "$(find /home/newcomer -user root)" && ! ls -d /usr/bin/rustc /usr/lib/llvm* || exit 1
    chown -R root: /home/newcomer
    cargo xtask run --tour
    setpriv --bounding-set=-all cargo xtask run --tour
"#;

#[test]
fn the_tour_passes_with_sudo_as_root_and_without_capabilities() {
    privileged!();
    // Not in `/tmp`, which can be in memory.
    let place = tempfile::tempdir_in(package_file("")).unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--kill-child", "timeout", "90m"]);
    command.args(["sh", "-c", include_str!("newcomer.sh"), "newcomer.sh"]);
    command.arg(package_file("debian-13")).arg(place.path());
    let output = command.arg(TOURS).current_dir(SOURCES).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    assert_eq!(
        text.matches("PASS  this machine reaches the VIP").count(),
        2,
        "{text}"
    );
    let (_, last) = text
        .split_once("xtask: the demo runs on loopback")
        .expect(&text);
    assert!(
        last.contains("xtask: building") && last.contains("PASS  a replica names itself"),
        "{text}"
    );
}
