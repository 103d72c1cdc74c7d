//! Selects the hook for `hook = "auto"`, and rejects interfaces that no hook supports.

use std::collections::BTreeMap;

use lb_config::Hook;
use lb_host::network::next_hops::{connect, read_link};
use tracing::info;

use super::attach::AttachPoint;
use super::{Interface, OpenError, TcDirection};

/// A hook to try, and its alternatives.
#[derive(Debug)]
pub(super) struct HookChoice {
    /// Never [`Hook::Auto`].
    pub(super) hook: Hook,
    /// Why this hook was selected, for the log.
    pub(super) reason: String,
    /// The hooks to try next if this one is rejected, best first.
    fallbacks: &'static [Hook],
}

impl HookChoice {
    /// Returns the first hook to try. A configured hook has no alternatives. `virtual_links`
    /// contains the link type of each virtual interface.
    pub(super) fn first(hook: Hook, virtual_links: &BTreeMap<String, String>) -> Self {
        if hook != Hook::Auto {
            return Self {
                hook,
                reason: "configured".to_owned(),
                fallbacks: &[],
            };
        }
        match virtual_links.first_key_value() {
            Some((name, kind)) => Self {
                hook: Hook::Tc,
                reason: format!(
                    "{name} is a virtual interface ({kind}), where TC is faster than XDP"
                ),
                fallbacks: &[Hook::XdpGeneric],
            },
            None => Self {
                hook: Hook::XdpNative,
                reason: "all interfaces are devices, and their drivers support native XDP"
                    .to_owned(),
                fallbacks: &[Hook::Tc, Hook::XdpGeneric],
            },
        }
    }

    /// Returns the next hook to try after this one failed with `error`.
    ///
    /// # Errors
    /// Returns `error` if there is no other hook, or if the error does not depend on the hook.
    pub(super) fn next_after(self, error: OpenError) -> Result<Self, OpenError> {
        let Self {
            hook, fallbacks, ..
        } = self;
        let [next, fallbacks @ ..] = fallbacks else {
            return Err(error);
        };
        let is_hook_error = match &error {
            OpenError::NoNativeXdp { .. } | OpenError::NoGenericXdp { .. } => true,
            OpenError::Filter { direction, .. } => *direction == TcDirection::Ingress,
            OpenError::VerifierRejected { program, .. } => {
                *program == AttachPoint::Ingress(hook).program()
            }
            _ => false,
        };
        if !is_hook_error {
            return Err(error);
        }
        info!(%hook, %error, "cannot use this hook, trying the next one");
        Ok(Self {
            hook: *next,
            reason: format!("the next best hook, because {hook} does not work"),
            fallbacks,
        })
    }
}

/// Returns an interface that may lose the frames sent by the program at `hook`. With native XDP, a
/// veth only delivers them if its peer has an XDP program, too.
pub(super) fn veth_without_replies(
    hook: Hook,
    virtual_links: &BTreeMap<String, String>,
) -> Option<&str> {
    let mut links = virtual_links.iter();
    let found = links.find(|(_, kind)| hook == Hook::XdpNative && *kind == "veth");
    found.map(|(name, _)| name.as_str())
}

/// Rejects interfaces without an Ethernet address, because lb forwards Ethernet frames.
///
/// # Errors
/// [`OpenError::NoEthernet`].
pub(super) async fn reject_tunnels(interfaces: &[Interface]) -> Result<(), OpenError> {
    let Ok(handle) = connect() else {
        return Ok(());
    };
    for Interface { name, index } in interfaces {
        let link = read_link(&handle, *index).await;
        if matches!(link, Ok(Some(link)) if link.mac.is_none()) {
            let interface = name.clone();
            return Err(OpenError::NoEthernet { interface });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn choose(hook: Hook, links: &[bool]) -> HookChoice {
        let virtual_links = (0..)
            .zip(links)
            .filter(|(_, is_virtual)| **is_virtual)
            .map(|(index, _): (u32, _)| (format!("eth{index}"), "veth".to_owned()))
            .collect();
        HookChoice::first(hook, &virtual_links)
    }

    /// Returns the hooks that are tried if all of them are rejected.
    fn hooks(hook: Hook, links: &[bool]) -> Vec<Hook> {
        let refused = || OpenError::Filter {
            interface: "eth0".to_owned(),
            direction: TcDirection::Ingress,
            source: io::Error::other("no"),
        };
        let first = choose(hook, links);
        let mut hooks = vec![first.hook];
        let mut next = first.next_after(refused());
        while let Ok(choice) = next {
            hooks.push(choice.hook);
            next = choice.next_after(refused());
        }
        hooks
    }

    #[test]
    fn a_configured_hook_has_no_fallback() {
        for hook in [Hook::XdpNative, Hook::XdpGeneric, Hook::Tc] {
            assert_eq!(hooks(hook, &[true, false]), [hook]);
        }
    }

    #[test]
    fn auto_selects_by_interface_type_and_falls_back() {
        let virtual_link = [Hook::Tc, Hook::XdpGeneric];
        assert_eq!(hooks(Hook::Auto, &[true]), virtual_link);
        assert_eq!(hooks(Hook::Auto, &[false, true]), virtual_link);
        assert_eq!(
            hooks(Hook::Auto, &[false, false]),
            [Hook::XdpNative, Hook::Tc, Hook::XdpGeneric]
        );
    }

    #[test]
    fn native_xdp_on_a_veth_may_lose_replies() {
        let kind = |kind: &str| BTreeMap::from([("eth0".to_owned(), kind.to_owned())]);
        assert_eq!(
            veth_without_replies(Hook::XdpNative, &kind("veth")),
            Some("eth0")
        );
        assert_eq!(veth_without_replies(Hook::XdpNative, &kind("bridge")), None);
        assert_eq!(veth_without_replies(Hook::Tc, &kind("veth")), None);
    }

    #[test]
    fn errors_that_do_not_depend_on_the_hook_have_no_fallback() {
        let refused = |program: &str| OpenError::VerifierRejected {
            program: program.to_owned(),
            kernel: "6.1".to_owned(),
            reason: "it is too large".to_owned(),
        };
        let choice = || choose(Hook::Auto, &[true]);
        assert!(choice().next_after(refused("lb_reap_v4")).is_err());
        assert!(choice().next_after(refused("lb_tc")).is_ok());
        assert!(choice().next_after(OpenError::MissingPrivilege).is_err());
    }
}
