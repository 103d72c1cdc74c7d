//! Runs programs of the host on another kernel, in a virtual machine without disk and network. The
//! files in the virtual machine are copies of the host's files, with the same paths. A machine for
//! arm64 gets the files of a directory instead.
//!
//! QEMU emulates the processor, so neither root nor KVM is needed. Everything takes 10 to 30 times
//! as long, so times cannot be compared.
//!
//! A [`VirtualHost`] runs a whole Debian system on such a kernel.

mod host;
mod image;
mod processor;

use std::env::{self, consts::ARCH};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

pub use self::host::VirtualHost;
use self::image::Image;
use self::processor::Processor;
use crate::binaries;
use crate::wait::SLOWNESS_VARIABLE;

/// Kernels and tools that `cargo xtask test` has unpacked.
const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/kernels");
/// The tools that `cargo xtask test arm64` has unpacked.
const ARM64_TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/arm64/kernels/tools");
/// The kernel and the tools that `cargo xtask test drivers` has unpacked.
const DRIVERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/drivers");
/// Programs that the lab uses and that busybox does not replace.
const PROGRAMS: [&str; 5] = ["ip", "tc", "ethtool", "nft", "xdpdump"];
/// Maximum time that the virtual machine may run without printing anything.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(600);
/// The last line that `init.sh` prints has this prefix, followed by the exit code.
const EXIT_STATUS_PREFIX: &str = "the program ended with ";
/// The kernel's command line. It disables kernel messages, and watchdogs that would report the slow
/// emulation as a hang. After a panic, the kernel reboots, which ends QEMU.
const COMMAND_LINE: &str = "quiet loglevel=1 panic=-1 mitigations=off init_on_alloc=0 \
     nowatchdog rcupdate.rcu_cpu_stall_suppress=1";

/// The file in the virtual machine that contains the command to run, with one argument per line.
const COMMAND_FILE: &str = "/command";

/// A virtual machine that can be started repeatedly.
#[derive(Debug)]
pub struct Machine {
    kernel: PathBuf,
    /// The directory with `qemu` and `busybox`.
    tools: PathBuf,
    processor: Processor,
    /// The directory with the files of the machine. `None` if it gets programs of the host.
    root: Option<PathBuf>,
    /// QEMU's models of the network cards. They are only connected to each other.
    cards: Vec<&'static str>,
}

impl Machine {
    /// Returns true if this process runs inside the virtual machine.
    #[must_use]
    pub fn is_inside() -> bool {
        Path::new(COMMAND_FILE).exists()
    }

    /// Uses the kernel in `directory`, which must have `vmlinuz` and its modules.
    pub fn new(directory: impl Into<PathBuf>) -> Result<Self> {
        let machine = Self {
            kernel: directory.into(),
            tools: Path::new(DIRECTORY).join("tools"),
            processor: Processor::like_host(),
            root: None,
            cards: Vec::new(),
        };
        machine.check_files("oldest-kernel")
    }

    /// Uses a kernel with drivers, and has these network `cards` on one hub.
    pub fn with_cards(cards: &[&'static str]) -> Result<Self> {
        let machine = Self {
            kernel: Path::new(DRIVERS).join("kernel"),
            tools: Path::new(DRIVERS).join("tools"),
            processor: Processor::like_host(),
            root: None,
            cards: cards.into(),
        };
        machine.check_files("drivers")
    }

    /// Uses the arm64 kernel in the directory `kernel`, and the programs and libraries in `root`.
    /// `processor` is a name of QEMU.
    pub fn arm64(kernel: PathBuf, processor: &str, root: PathBuf) -> Result<Self> {
        let machine = Self {
            kernel,
            tools: ARM64_TOOLS.into(),
            processor: Processor::arm64(processor),
            root: Some(root),
            cards: Vec::new(),
        };
        machine.check_files("arm64")
    }

    /// Returns the machine if its files exist. `suite` is the suite that downloads them.
    fn check_files(self, suite: &str) -> Result<Self> {
        let tools = ["qemu", "busybox"].map(|name| self.tools.join(name));
        for file in [self.kernel.join("vmlinuz")].into_iter().chain(tools) {
            let path = file.display();
            ensure!(
                file.exists(),
                "{path} does not exist; run: cargo xtask test {suite}"
            );
        }
        Ok(self)
    }

    /// Uses the oldest kernel that the host's distribution offers.
    pub fn with_oldest_kernel() -> Result<Self> {
        Self::new(Path::new(DIRECTORY).join("oldest"))
    }

    /// Starts the machine, runs a program as root and returns its exit code. Calls `on_line` with
    /// each line of its output.
    ///
    /// # Errors
    /// The machine ends before the program, or there is no output for a long time.
    pub fn run(
        &self,
        program: &Path,
        arguments: &[String],
        mut on_line: impl FnMut(&str),
    ) -> Result<i32> {
        let image = self.image(program, arguments)?.create_archive()?;
        let mut qemu = self.qemu(&image, COMMAND_LINE);
        qemu.args(self.processor.emulation);
        qemu.args(["-cpu", &self.processor.model]);
        qemu.args(["-smp", "2", "-nic", "none", "-no-reboot"]);
        for (number, card) in self.cards.iter().enumerate() {
            qemu.args(["-netdev", &format!("hubport,id=n{number},hubid=0")]);
            qemu.args(["-device", &format!("{card},netdev=n{number},romfile=")]);
        }
        qemu.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut qemu = KillOnDrop(qemu.spawn().context("cannot start QEMU")?);
        let lines = read_lines(qemu.0.stdout.take().context("QEMU has no stdout")?);
        loop {
            let line = match lines.recv_timeout(OUTPUT_TIMEOUT) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => {
                    bail!("no output of the virtual machine for {OUTPUT_TIMEOUT:?}")
                }
                Err(RecvTimeoutError::Disconnected) => {
                    bail!("the virtual machine stopped before the program had ended")
                }
            };
            if let Some(status) = line.strip_prefix(EXIT_STATUS_PREFIX) {
                return status.parse().context("invalid exit status");
            }
            on_line(&line);
        }
    }

    /// Returns the command for QEMU, without the options for the processor and for devices.
    fn qemu(&self, initramfs: &File, command_line: &str) -> Command {
        let Processor { board, console, .. } = self.processor;
        let mut qemu = Command::new(self.tools.join("qemu"));
        qemu.args(["-machine", board, "-m", "2048", "-nodefaults"]);
        qemu.args(["-display", "none", "-serial", "stdio"]);
        qemu.arg("-kernel").arg(self.kernel.join("vmlinuz"));
        // QEMU inherits the file. It has no name, so there is nothing to remove.
        qemu.args([
            "-initrd",
            &format!("/proc/self/fd/{}", initramfs.as_raw_fd()),
        ]);
        qemu.args(["-append", &format!("console={console} {command_line}")]);
        qemu
    }

    /// Returns an initramfs with busybox, the kernel's modules, and the script `init`.
    fn base_image(&self, init: &str) -> Result<Image> {
        let mut image = Image::default();
        image.add_text("/init", init);
        image.add_file(
            "/busybox/busybox",
            &self.tools.join("busybox").canonicalize()?,
        );
        for module in self.kernel.read_dir()?.flatten() {
            if module.file_name().to_string_lossy().contains(".ko") {
                let at = Path::new("/modules").join(module.file_name());
                image.add_file(at, &module.path());
            }
        }
        Ok(image)
    }

    fn image(&self, program: &Path, arguments: &[String]) -> Result<Image> {
        let path = match self.root {
            Some(_) => "/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
            None => env::var("PATH").unwrap_or_default(),
        };
        let mut command = vec![
            // Busybox is last, because its `ip` does not support namespaces.
            format!("PATH={path}:/busybox"),
            format!("{SLOWNESS_VARIABLE}=20"),
        ];
        if self.root.is_none() {
            let programs = binaries::find("lb")?.with_file_name("");
            command.push(format!(
                "{}={}",
                binaries::DIRECTORY_VARIABLE,
                programs.display()
            ));
        }
        command.push(program.display().to_string());
        command.extend_from_slice(arguments);

        let mut image = self.base_image(include_str!("init.sh"))?;
        image.add_text(COMMAND_FILE, &command.join("\n"));
        if let Some(root) = &self.root {
            image.add_tree(Path::new("/"), root)?;
            return Ok(image);
        }
        image.add_program(program)?;
        image.add_program(&binaries::find("lb")?)?;
        for name in PROGRAMS {
            let mut candidates = env::split_paths(&path).map(|directory| directory.join(name));
            if let Some(program) = candidates.find(|candidate| candidate.is_file()) {
                image.add_program(&program)?;
            }
        }
        let xdpdump_object = PathBuf::from(format!("/usr/lib/{ARCH}-linux-gnu/bpf/xdpdump_bpf.o"));
        if xdpdump_object.exists() {
            image.add_file(&xdpdump_object, &xdpdump_object);
        }
        Ok(image)
    }
}

/// A child process that is killed when this value is dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a channel with each line that the machine prints.
fn read_lines(console: ChildStdout) -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        for line in BufReader::new(console).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            if sender.send(line.trim_end_matches('\r').to_owned()).is_err() {
                break;
            }
        }
    });
    lines
}
