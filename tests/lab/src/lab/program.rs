//! The lab's own kernel programs.

use std::ffi::CString;

use anyhow::{Context as _, Result};
use aya::Ebpf;
use aya::programs::{ProgramError, SchedClassifier, TcAttachType, Xdp, XdpMode};

use super::namespace::Namespace;

/// A program in the lab's kernel object.
#[derive(Debug, Clone, Copy)]
pub(super) enum Program {
    /// Passes all packets. Needed on the switch port of the balancer: if a native XDP program sends
    /// a frame out of a veth (XDP_TX), the frame is silently lost unless the peer device has an XDP
    /// program, too. A real NIC does not need this.
    Pass,
    /// Decapsulates tunneled packets for a node, because the kernel may have no tunnel driver. Uses
    /// generic XDP, which does not affect the peer device.
    Decapsulate,
    /// Simulates a TC program of another application: accepts all packets, so later programs do not
    /// see them.
    Accept,
    /// Simulates an XDP program of another application: sends all packets back.
    Bounce,
}

impl Program {
    fn name(self) -> &'static str {
        match self {
            Self::Pass => "lab_pass",
            Self::Decapsulate => "lab_decap",
            Self::Accept => "lab_accept",
            Self::Bounce => "lab_bounce",
        }
    }

    /// Returns the XDP mode, or `None` for TC ingress.
    fn mode(self) -> Option<XdpMode> {
        match self {
            Self::Pass => Some(XdpMode::Driver),
            Self::Decapsulate | Self::Bounce => Some(XdpMode::Skb),
            Self::Accept => None,
        }
    }
}

/// An attached program. Dropping it detaches the program.
#[derive(Debug)]
pub struct AttachedProgram(#[expect(dead_code, reason = "keeps the link")] Ebpf);

impl AttachedProgram {
    /// Attaches `program` to the interface `link` in `namespace`.
    pub(super) fn new(program: Program, namespace: &Namespace, link: &str) -> Result<Self> {
        let (name, mode) = (program.name(), program.mode());
        let mut ebpf = Ebpf::load(lb_object::LAB).context("cannot load the lab's programs")?;
        let program = ebpf
            .program_mut(name)
            .with_context(|| format!("no program {name}"))?;
        let c_link = CString::new(link)?;
        // The kernel looks up the interface in the namespace of the calling thread.
        let result = namespace.enter(|| -> Result<(), ProgramError> {
            match mode {
                Some(mode) => {
                    let program: &mut Xdp = program.try_into()?;
                    program.load()?;
                    program.attach(&c_link, mode)?;
                }
                None => {
                    let program: &mut SchedClassifier = program.try_into()?;
                    program.load()?;
                    program.attach(&c_link, TcAttachType::Ingress)?;
                }
            }
            Ok(())
        });
        result.with_context(|| format!("cannot attach {name} to {link}"))?;
        Ok(Self(ebpf))
    }
}
