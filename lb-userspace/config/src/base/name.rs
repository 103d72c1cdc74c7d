//! Names of pools, services and servers.
//!
//! Each kind has its own type, so they cannot be confused. Cloning a name is cheap, because the
//! text is shared. The configuration parser accepts valid names only, but the types accept any
//! text, because names also come from the API.

use std::net::IpAddr;
use std::sync::Arc;

/// Maximum length of a name in bytes, so that it fits a table column.
pub const NAME_LENGTH_MAX: usize = 63;

/// Returns true if `text` is a valid name: letters, digits, `-`, `_` and `.`, starting with a
/// letter or a digit, at most [`NAME_LENGTH_MAX`] bytes.
pub fn is_valid_name(text: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    text.len() <= NAME_LENGTH_MAX
        && text.bytes().all(allowed)
        && text
            .as_bytes()
            .first()
            .is_some_and(u8::is_ascii_alphanumeric)
}

macro_rules! name {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Returns the name as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.into())
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text.into())
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.pad(&self.0)
            }
        }
    };
}

name!(
    /// The name of a pool: `kv` in `[pool.kv]`.
    PoolName
);
name!(
    /// The name of a service: `kv-write` in `[service.kv-write]`.
    ServiceName
);
name!(
    /// The name of a server, unique within its pool.
    ServerName
);

/// Checks the name of a pool, a service or a server.
pub(crate) fn check_name(text: &str) -> Result<&str, String> {
    if is_valid_name(text) {
        return Ok(text);
    }
    Err(format!(
        "\"{text}\" is not a valid name; use at most {NAME_LENGTH_MAX} letters, digits, \"-\", \
         \"_\" and \".\", and begin with a letter or digit"
    ))
}

/// Checks the name of a service in gRPC's health service. A server can register any name there, but
/// one that starts with a slash is far more likely a path or a method.
///
/// # Errors
/// The reason why `text` is invalid, and how to fix it.
pub fn check_grpc_service(text: &str) -> Result<String, String> {
    if text.starts_with('/') || text.contains(char::is_control) {
        return Err(format!(
            "{text:?} is not the name of a gRPC service; write for example \"kv.Store\", or \"\" for \
             the whole server"
        ));
    }
    Ok(text.to_owned())
}

/// Checks the name of a network interface, with the rules of the kernel (`dev_valid_name`).
pub fn check_interface_name(text: &str) -> Result<&str, String> {
    let is_invalid = |found: char| found == '/' || found == ':' || found.is_whitespace();
    if text.is_empty()
        || text.len() > 15
        || text == "."
        || text == ".."
        || text.contains(is_invalid)
    {
        return Err(format!(
            "\"{text}\" is not a valid interface name; `ip link` lists the interfaces"
        ));
    }
    Ok(text)
}

impl ServiceName {
    /// Returns the name of a further listener of a service on all addresses. No configured service
    /// can have such a name.
    #[must_use]
    pub fn at_address(&self, address: IpAddr) -> Self {
        format!("{self}@{address}").into()
    }

    /// Returns true for a name from [`Self::at_address`].
    pub fn has_address(&self) -> bool {
        self.0.contains('@')
    }

    /// Returns the name of the service in the configuration file.
    #[must_use]
    pub fn without_address(&self) -> Self {
        let name = self.0.split_once('@').map(|(name, _)| name.into());
        name.unwrap_or_else(|| self.clone())
    }
}
