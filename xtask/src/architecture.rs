//! The processor architectures that `lb` supports, and their names.

use clap::ValueEnum;

/// A processor architecture. The doc comments are shown to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Architecture {
    /// also called x86_64
    #[value(aliases = ["x86_64", "x86-64"])]
    Amd64,
    /// also called aarch64
    #[value(alias = "aarch64")]
    Arm64,
}

impl Architecture {
    /// The architecture of this machine. The build script of `lb-object` rejects all others.
    pub const HOST: Self = match cfg!(target_arch = "aarch64") {
        true => Self::Arm64,
        false => Self::Amd64,
    };

    /// Returns the name in Debian and in container images.
    pub fn debian_name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the name in Linux, Rust, RPM, QEMU and zig.
    pub fn linux_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns the target of the Rust compiler.
    pub fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.linux_name())
    }
}
