//! The options of QEMU and of the kernel that depend on the architecture of a virtual machine.

/// The type of a virtual machine and of its processor.
#[derive(Debug, Clone)]
pub struct Processor {
    /// QEMU's option `-machine`.
    pub board: &'static str,
    /// The kernel's name of the serial port.
    pub console: &'static str,
    /// QEMU's options for the emulation of a machine that has no network.
    pub emulation: &'static [&'static str],
    /// QEMU's option `-cpu` for an emulated processor with recent instructions.
    pub model: String,
    /// QEMU's option `-cpu` for the processor that is emulated fastest.
    pub simple_model: &'static str,
}

impl Processor {
    /// Returns a processor that runs the programs of this machine.
    pub fn like_host() -> Self {
        if cfg!(target_arch = "aarch64") {
            // `max` has pointer authentication, which is emulated very slowly.
            return Self::arm64("neoverse-n1");
        }
        Self {
            board: "pc",
            console: "ttyS0",
            emulation: &["-accel", "tcg,thread=multi"],
            model: "max,la57=off".to_owned(),
            simple_model: "qemu64,+rdrand",
        }
    }

    /// Returns the arm64 processor that has this name in QEMU.
    pub fn arm64(model: &str) -> Self {
        Self {
            // KVM needs the version of the host's interrupt controller.
            board: "virt,gic-version=max",
            console: "ttyAMA0",
            // The clock of the machine advances by 1 ns per instruction, and skips idle times. With
            // the real time, the elections of the sample cluster would time out on a busy host.
            emulation: &["-accel", "tcg", "-icount", "shift=0,sleep=off"],
            model: model.to_owned(),
            simple_model: "neoverse-n1",
        }
    }
}
