//! Tests that a file keeps its digests in a new release. Otherwise, balancers with the same file would
//! treat each other's files as different during an upgrade.

use lb_config::Config;

/// The digests of `digests.toml`, as 0.6.0 has computed them.
const RELEASED: &str = include_str!("digests.txt");

#[test]
fn a_file_of_an_earlier_release_keeps_its_digests() {
    let config = Config::parse(include_str!("digests.toml")).unwrap();
    let digests = config.digests();
    let mut changed = Vec::new();
    for (part, digest) in &digests {
        let line = format!("{part} {digest:016x}");
        if !RELEASED.lines().any(|released| released == line) {
            changed.push(part);
        }
    }
    assert!(
        changed.is_empty(),
        "new digests for {changed:?}; write the new or changed default as earlier releases did, in \
         `use_earlier_defaults` of model/digest.rs"
    );
    assert_eq!(digests.len(), RELEASED.lines().count());
}
