//! Network interfaces, by name.

use std::io;

use nix::errno::Errno;
use thiserror::Error;

/// Why an interface was not found.
#[derive(Debug, Error)]
pub enum InterfaceError {
    /// There is no such NIC.
    #[error("there is no interface {name}; there are: {known}")]
    Unknown {
        /// The name in question.
        name: String,
        /// The interfaces that exist.
        known: String,
    },
    /// The lookup failed.
    #[error("cannot look up the interface {name}")]
    Lookup {
        /// The name in question.
        name: String,
        /// The cause.
        source: io::Error,
    },
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The name, such as `eth0`.
    pub name: String,
    /// The interface index, or [`Self::MISSING`].
    pub index: u32,
}

impl Interface {
    /// The index of an interface that does not exist.
    pub const MISSING: u32 = 0;

    /// Returns the NICs with these names. Some of them may be missing.
    ///
    /// # Errors
    /// All NICs are missing, or a lookup fails.
    pub fn all_named(names: &[String]) -> Result<Vec<Self>, InterfaceError> {
        let mut interfaces = Vec::new();
        let mut first_missing = None;
        for name in names {
            match Self::by_name(name) {
                Ok(interface) => interfaces.push(interface),
                Err(error @ InterfaceError::Unknown { .. }) => {
                    first_missing.get_or_insert(error);
                    interfaces.push(Self {
                        name: name.clone(),
                        index: Self::MISSING,
                    });
                }
                Err(error) => return Err(error),
            }
        }
        match first_missing {
            Some(error) if interfaces.iter().all(|i| i.index == Self::MISSING) => Err(error),
            _ => Ok(interfaces),
        }
    }

    /// Returns the NIC called `name`.
    ///
    /// # Errors
    /// [`InterfaceError::Unknown`] if there is no such NIC. It lists the existing ones.
    /// [`InterfaceError::Lookup`] if the lookup fails.
    pub fn by_name(name: &str) -> Result<Self, InterfaceError> {
        let name = name.to_owned();
        match nix::net::if_::if_nametoindex(name.as_str()) {
            Ok(index) => Ok(Self { name, index }),
            Err(Errno::ENODEV | Errno::ENXIO) => {
                let interfaces = nix::net::if_::if_nameindex();
                let names = interfaces
                    .iter()
                    .flatten()
                    .map(|i| i.name().to_string_lossy().into_owned());
                let known = names.collect::<Vec<_>>().join(", ");
                Err(InterfaceError::Unknown { name, known })
            }
            Err(errno) => Err(InterfaceError::Lookup {
                name,
                source: errno.into(),
            }),
        }
    }

    /// Returns true if the NIC was removed, moved to another network namespace, or recreated
    /// under the same name. If the lookup fails, for example because no file descriptor is
    /// free, the NIC counts as present.
    pub fn is_gone(&self) -> bool {
        // Do not use `nix::net::if_::if_indextoname`: it mistakes a missing interface for an
        // interface without a name, because it compares the returned pointer with -1 instead of
        // NULL.
        let mut name = [0; libc::IF_NAMESIZE];
        // SAFETY: the C library writes at most IF_NAMESIZE bytes, including the final NUL.
        let found = unsafe { libc::if_indextoname(self.index, name.as_mut_ptr()) };
        found.is_null() && matches!(Errno::last(), Errno::ENODEV | Errno::ENXIO)
    }

    /// Switches to the new NIC if this one was removed and recreated under the same name.
    pub fn follow(&mut self) {
        if self.is_gone()
            && let Ok(interface) = Self::by_name(&self.name)
        {
            *self = interface;
        }
    }
}
