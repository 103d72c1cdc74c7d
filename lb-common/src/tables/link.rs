//! The MTUs of the balancer's NICs.

/// The value of LINK_MTUS: the largest packets for a NIC, in bytes. 0 means that the size is not
/// known.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkMtu {
    /// The MTU of the NIC.
    pub link: u16,
    /// The smallest MTU of the NIC and of the host's routes through the NIC.
    pub narrowest_route: u16,
}

impl LinkMtu {
    /// Number of elements in LINK_MTUS.
    pub const CAPACITY: u32 = 1024;

    /// Returns the index in LINK_MTUS for a NIC. If several NICs have the same index, the element
    /// has the smallest of their MTUs.
    #[inline(always)]
    pub const fn index(ifindex: u32) -> u32 {
        ifindex % Self::CAPACITY
    }
}
