//! Runs the models in `lb-common/litmus` with herd7 (<https://github.com/herd/herdtools7>). Each has
//! the instructions of two CPUs, as the kernel's JIT compiler emits them, and a wrong result.
//!
//! If the name of a model ends with `-ordered`, it has the order of `lb`, and the result must be
//! impossible. The other models lack a part of this order, and the result must be possible.

use std::fs;
use std::path::Path;
use std::process::Command;

use lb_tests::privilege::has_requirements;

const MODELS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../lb-common/litmus");
/// `cargo xtask test tools` unpacks this program if herd7 is not installed.
const UNPACKED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/herd7/herd7");

mod tools {
    use super::*;

    #[test]
    fn only_the_ordered_models_exclude_their_wrong_result() {
        let herd = match Path::new(UNPACKED).exists() {
            true => UNPACKED,
            false => "herd7",
        };
        if !has_requirements(&[herd]) {
            return;
        }
        let models = fs::read_dir(MODELS).unwrap();
        let models: Vec<_> = models.map(|entry| entry.unwrap().path()).collect();
        let output = Command::new(herd).args(&models).output().unwrap();
        let (text, errors) = (output.stdout, String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&text);
        assert!(!models.is_empty());
        for model in models {
            let name = model.file_stem().unwrap().to_str().unwrap();
            let expected = match name.ends_with("-ordered") {
                true => format!("Observation {name} Never "),
                false => format!("Observation {name} Sometimes "),
            };
            assert!(text.contains(&expected), "no {expected:?}:\n{text}{errors}");
        }
    }
}
