//! Orders the hooks that are tried for `hook = "auto"`, and rejects interfaces that no hook supports.

use std::collections::BTreeMap;

use lb_config::Hook;
use lb_host::network::hook::HookAdvice;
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
    /// Returns the first hook to try. A configured hook has no alternatives. `running` is the hook that
    /// a previous agent has left on all interfaces: a change could take their links down.
    pub(super) fn first(configured: Hook, running: Option<Hook>, advice: &HookAdvice) -> Self {
        let (hook, reason) = match running.filter(|_| advice.virtual_links.is_empty()) {
            _ if configured != Hook::Auto => (configured, "configured"),
            Some(hook) => (hook, "the previous agent has used it"),
            None => (advice.hook, advice.reason.as_str()),
        };
        let fallbacks: &[Hook] = match hook {
            _ if configured != Hook::Auto => &[],
            Hook::XdpNative => &[Hook::Tc, Hook::XdpGeneric],
            _ => &[Hook::XdpGeneric],
        };
        let reason = reason.to_owned();
        Self {
            hook,
            reason,
            fallbacks,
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

    fn choose(configured: Hook, running: Option<Hook>, hook: Hook) -> HookChoice {
        let advice = HookAdvice {
            hook,
            reason: String::new(),
            has_card: true,
            virtual_links: BTreeMap::new(),
        };
        HookChoice::first(configured, running, &advice)
    }

    /// Returns the hooks that are tried if all of them are rejected.
    fn hooks(first: HookChoice) -> Vec<Hook> {
        let refused = || OpenError::Filter {
            interface: "eth0".to_owned(),
            direction: TcDirection::Ingress,
            source: io::Error::other("no"),
        };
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
            assert_eq!(hooks(choose(hook, Some(Hook::Tc), Hook::Tc)), [hook]);
        }
    }

    #[test]
    fn auto_keeps_the_running_hook_or_follows_the_advice_and_falls_back() {
        let (native, tc, generic) = (Hook::XdpNative, Hook::Tc, Hook::XdpGeneric);
        let auto = |running, advised| hooks(choose(Hook::Auto, running, advised));
        assert_eq!(auto(None, tc), [tc, generic]);
        assert_eq!(auto(Some(tc), native), [tc, generic]);
        assert_eq!(auto(None, native), [native, tc, generic]);
        assert_eq!(auto(Some(native), tc), [native, tc, generic]);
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
        let choice = || choose(Hook::Auto, None, Hook::Tc);
        assert!(choice().next_after(refused("lb_reap_v4")).is_err());
        assert!(choice().next_after(refused("lb_tc")).is_ok());
        assert!(choice().next_after(OpenError::MissingPrivilege).is_err());
    }
}
