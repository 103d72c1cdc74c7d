//! The optional parts of the kernel program. The agent selects them before it loads the program, and
//! the verifier removes the code of all other parts.

use core::ops::BitOr;

/// A set of optional features. It is stored with the pinned maps, so the bit of a feature never
/// changes.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FeatureSet(pub(super) u32);

impl FeatureSet {
    /// No feature.
    pub const NONE: Self = Self(0);
    /// Services with IPv4 addresses.
    pub const IPV4: Self = Self(1);
    /// Services with IPv6 addresses.
    pub const IPV6: Self = Self(1 << 1);
    /// Limits per client address.
    pub const SOURCE_LIMITS: Self = Self(1 << 2);
    /// Session affinity.
    pub const AFFINITY: Self = Self(1 << 3);
    /// The header of the PROXY protocol.
    pub const PROXY_HEADER: Self = Self(1 << 4);
    /// The connection log.
    pub const CONNECTION_LOG: Self = Self(1 << 5);
    /// The mode `ipip`.
    pub const TUNNELS: Self = Self(1 << 6);
    /// All features.
    pub const ALL: Self = Self((1 << 7) - 1);

    /// Returns true if the set has all of these `features`.
    #[inline(always)]
    pub const fn contains(self, features: Self) -> bool {
        self.0 & features.0 == features.0
    }

    /// Returns the set with these `features`, if `is_used` is true.
    #[must_use]
    pub const fn with(self, features: Self, is_used: bool) -> Self {
        Self(self.0 | if is_used { features.0 } else { 0 })
    }

    /// Returns the set without these `features`.
    #[must_use]
    pub const fn without(self, features: Self) -> Self {
        Self(self.0 & !features.0)
    }
}

impl BitOr for FeatureSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.with(other, true)
    }
}
