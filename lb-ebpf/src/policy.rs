//! The steps of the policy in `lb_common`, each as a global function. They use this CPU's packet
//! context.

use core::marker::PhantomData;

use lb_common::policy::admit::AdmitResult;
use lb_common::policy::context::PacketContext;
use lb_common::policy::handshake::{HandshakeResult, Search};
use lb_common::policy::steer::PolicySteps;
use lb_common::policy_steps;
use lb_common::tables::SharedTables as _;
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_common::wire::tcp::Flags;

use crate::kernel;
use crate::tables::{AddressFamily, Maps};

/// The policy for packets with addresses of the type `A`.
pub struct Policy<A>(pub PhantomData<A>);

/// Implements the steps for `$policy`. `$tables_and_context` returns the tables and the packet
/// context. The names of the exported functions end with `$suffix`.
macro_rules! policy {
    ($policy:ty, $suffix:literal, $tables_and_context:expr, $is_logging:expr;
     $($module:ident::$step:ident($($argument:ident)?) -> $result:ty;)+) => {
        impl PolicySteps for $policy {
            #[inline(always)]
            fn is_logging(&self) -> bool {
                $is_logging
            }
            #[inline(always)]
            fn sends_headers(&self) -> bool {
                Maps.sends_headers()
            }
            #[inline(always)]
            fn has_peers(&self) -> bool {
                crate::replicate::has_peer()
            }
            #[inline(always)]
            fn has_short_path(&self) -> bool {
                true
            }
            #[inline(always)]
            fn is_from_queue(&self) -> bool {
                crate::admission::is_admission()
            }
            #[inline(always)]
            fn has_urgent_pointer(&self) -> bool {
                $tables_and_context().is_some_and(|(_, context)| context.urgent != 0)
            }
            #[inline(always)]
            fn may_need_tag(&self) -> bool {
                $tables_and_context().is_some_and(|(_, context)| context.may_need_tag())
            }
            #[inline(always)]
            fn flags(&self) -> Flags {
                $tables_and_context().map_or(Flags(0), |(_, context)| context.segment.flags)
            }
            $(
                #[inline(always)]
                fn $step(&mut self $(, $argument: u32)?) -> $result {
                    #[inline(never)]
                    #[unsafe(export_name = concat!(stringify!($step), $suffix))]
                    extern "C" fn $step($($argument: u32)?) -> $result {
                        // If the step does not use the argument, the compiler would pass whatever
                        // is in the register, and the verifier would reject the callers.
                        $(let $argument = kernel::opaque($argument);)?
                        let found = $tables_and_context();
                        let result = found.map(|(tables, context)| {
                            lb_common::policy::$module::$step(&tables, context $(, $argument)?)
                        });
                        result.unwrap_or_default()
                    }
                    $step($($argument)?)
                }
            )+
        }
    };
}

pub(crate) use policy;

/// Returns the tables and this CPU's packet context.
#[inline(always)]
fn tables_and_context<'a, A: AddressFamily>() -> Option<(Maps, &'a mut PacketContext<A>)> {
    Some((Maps, Maps::context()?))
}

policy_steps!(
    policy!(Policy<Ipv4>, "_v4", tables_and_context::<Ipv4>, !Maps.log_sampling().is_off();)
);
policy_steps!(
    policy!(Policy<Ipv6>, "_v6", tables_and_context::<Ipv6>, !Maps.log_sampling().is_off();)
);
