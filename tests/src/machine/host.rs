//! A virtual machine that takes the place of a lab's balancer: Debian with its own kernel, systemd,
//! a disk, and a virtio NIC on the lab's switch.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddrV4, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::Machine;
use crate::lab::{Lab, Namespace, Process, address, ip};
use crate::wait::{pause, wait_for};

/// The switch port of the virtual machine.
const TAP: &str = "virtual-host";
/// The address of a root shell in the virtual machine. It is only reachable inside the lab.
const SHELL: SocketAddrV4 = SocketAddrV4::new(address::BALANCER, 23);
/// The units of the shell. Each connection gets its own `sh`, with the priority of `lb.service`: an
/// unoptimized agent needs half of an emulated processor even while it is idle.
const SHELL_UNITS: [(&str, &str); 2] = [
    ("shell.socket", "[Socket]\nListenStream=23\nAccept=yes\n"),
    (
        "shell@.service",
        "[Service]\nExecStart=-/bin/sh\nStandardInput=socket\nNice=-15\n",
    ),
];
/// The kernel's command line. It disables watchdogs and timeouts that would take a slow emulation
/// for a hang, and units that only cost time.
const COMMAND_LINE: &str = "quiet mitigations=off init_on_alloc=0 nowatchdog \
     rcupdate.rcu_cpu_stall_suppress=1 systemd.default_timeout_start_sec=300 \
     systemd.getty_auto=no systemd.mask=getty.target systemd.mask=timers.target \
     systemd.mask=e2scrub_reap.service systemd.wants=shell.socket";
/// The first line that `host_init.sh` prints.
const FIRST_LINE: &str = "the initramfs runs";
/// How long the kernel may take to reach its initramfs with KVM.
const KVM_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a boot and of a command, long enough for an emulated processor on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A running virtual machine. Dropping it ends QEMU.
#[derive(Debug)]
pub struct VirtualHost {
    qemu: Process,
    /// The namespace from which commands are sent.
    operator: Namespace,
}

impl VirtualHost {
    /// Boots the kernel of `machine` with a copy of the Debian system in `debian`, and waits until
    /// systemd has started all units. `files` are additional files, each with its path in the virtual
    /// machine. The lab's own balancer is unplugged, because the virtual machine gets its address.
    pub fn boot(
        lab: &Lab,
        machine: &Machine,
        debian: &Path,
        files: &[(String, PathBuf)],
    ) -> Result<Self> {
        lab.unplug_balancer(1)?;
        let tap = [
            format!("tuntap add {TAP} mode tap vnet_hdr"),
            format!("link set {TAP} master br0 up"),
        ];
        ip::batch(lab.switch().name(), &tap)?;
        let disk = lab.data_directory().join("disk");
        create_disk(&disk, debian)?;
        let initramfs = initramfs(machine, files)?;
        let start = |name: &str, processor: &[&str]| {
            let mut qemu = qemu(machine, &initramfs, &disk);
            qemu.args(processor);
            let console = lab.run_directory().join(format!("console-{name}.log"));
            lab.switch().spawn(qemu, &console)
        };
        let kvm = start("kvm", &["-accel", "kvm", "-cpu", "host", "-smp", "2"])?;
        let qemu = match keep_if_booting(kvm) {
            Some(qemu) => qemu,
            None => {
                println!("KVM does not work here, so the processor is emulated");
                // The emulation of newer instructions, such as AVX, is slow. So are several
                // processors on a busy host, because they wait for each other.
                let model = machine.processor.simple_model;
                let processor = ["-accel", "tcg", "-cpu", model, "-smp", "1"];
                start("emulated", &processor)?
            }
        };
        let host = Self {
            qemu,
            operator: lab.client().clone(),
        };
        host.wait_for_boot("")?;
        Ok(host)
    }

    /// Reboots, and waits until systemd has started all units again.
    pub fn reboot(&self) -> Result<()> {
        let old_boot = self.run("cat /proc/sys/kernel/random/boot_id")?;
        // The delay lets the shell answer before systemd stops it.
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot")?;
        self.wait_for_boot(old_boot.trim())
    }

    /// Runs shell commands as root, and returns their standard output and standard error.
    ///
    /// # Errors
    /// A command fails. The remaining commands are not run.
    pub fn run(&self, commands: &str) -> Result<String> {
        let connect = || TcpStream::connect_timeout(&SHELL.into(), Duration::from_secs(10));
        let mut shell = self.operator.enter(connect).context("no shell")?;
        shell.set_read_timeout(Some(TIMEOUT))?;
        let script = format!("(set -e\n{commands}\n) </dev/null 2>&1; printf '\\nstatus %s' $?\n");
        shell.write_all(script.as_bytes())?;
        shell.shutdown(Shutdown::Write)?;
        let mut output = String::new();
        let read = shell.read_to_string(&mut output);
        read.with_context(|| format!("`{commands}` did not end:\n{output}"))?;
        let text = output.strip_suffix("\nstatus 0").map(str::to_owned);
        text.with_context(|| format!("`{commands}` failed:\n{output}"))
    }

    /// Returns the last lines of the console, for error messages.
    pub fn console(&self) -> String {
        self.qemu.last_lines(40)
    }

    /// Waits until a boot with another ID than `old_boot` is complete.
    fn wait_for_boot(&self, old_boot: &str) -> Result<()> {
        let has_booted = wait_for(TIMEOUT, || {
            pause(Duration::from_secs(1));
            let boot = self.run("cat /proc/sys/kernel/random/boot_id").ok();
            boot.filter(|boot| boot.trim() != old_boot)
        });
        has_booted.with_context(|| format!("the machine does not boot:\n{}", self.console()))?;
        self.run("systemctl is-system-running --wait || { systemctl --failed; false; }")?;
        Ok(())
    }
}

/// Returns `qemu` if its kernel reaches the initramfs, and otherwise ends it. That `/dev/kvm` opens
/// proves nothing: under some hypervisors, a nested machine starts but makes no progress.
fn keep_if_booting(mut qemu: Process) -> Option<Process> {
    let is_booting = wait_for(KVM_TIMEOUT, || match qemu.exit_status() {
        Some(_) => Some(false),
        None => qemu.output().contains(FIRST_LINE).then_some(true),
    });
    is_booting?.then_some(qemu)
}

/// Creates a disk image with the files of `directory`.
fn create_disk(disk: &Path, directory: &Path) -> Result<()> {
    let mut mke2fs = Command::new("mke2fs");
    mke2fs.args(["-q", "-t", "ext4", "-d"]).arg(directory);
    let output = mke2fs.arg(disk).arg("2G").output();
    let output = output.context("cannot start `mke2fs` (package e2fsprogs)")?;
    ensure!(output.status.success(), "mke2fs failed: {output:?}");
    Ok(())
}

fn initramfs(machine: &Machine, files: &[(String, PathBuf)]) -> Result<File> {
    let mut image = machine.base_image(include_str!("host_init.sh"))?;
    for (name, unit) in SHELL_UNITS {
        image.add_text(format!("/files/etc/systemd/system/{name}"), unit);
    }
    for (path, file) in files {
        image.add_file(format!("/files{path}"), file);
    }
    image.create_archive()
}

/// Returns the command for QEMU, without the options for the processor.
fn qemu(machine: &Machine, initramfs: &File, disk: &Path) -> Command {
    let address = format!("{}/{}", address::BALANCER, address::PREFIX_LENGTH);
    let mut qemu = machine.qemu(initramfs, &format!("{COMMAND_LINE} ADDRESS={address}"));
    let disk = format!(
        "file={},format=raw,if=virtio,cache.no-flush=on",
        disk.display()
    );
    let tap = format!("tap,id=lab,ifname={TAP},script=no,downscript=no");
    qemu.args(["-drive", &disk, "-netdev", &tap]);
    qemu.args(["-device", "virtio-net-pci,netdev=lab,romfile="]);
    qemu
}
