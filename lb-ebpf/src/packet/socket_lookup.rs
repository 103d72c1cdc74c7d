//! Asks the kernel whether a socket of this host would get a packet.

use core::ffi::c_void;

use aya_ebpf::bindings::{BPF_F_CURRENT_NETNS, BPF_TCP_LISTEN};
use aya_ebpf::helpers::generated::{bpf_sk_lookup_tcp, bpf_sk_release, bpf_skc_lookup_tcp};
use lb_common::tables::flow::FlowKey;

use crate::maps::CpuVariable;

/// Returns true if a TCP socket gets the packets with this key. `context` is that of the program.
#[inline(always)]
pub fn has_socket<A>(context: *mut c_void, key: &FlowKey<A>) -> bool {
    // A key has the layout of `bpf_sock_tuple`, and its size tells the address family.
    let (tuple, size) = (core::ptr::from_ref(key), size_of::<FlowKey<A>>() as u32);
    let namespace = BPF_F_CURRENT_NETNS as u64;
    // SAFETY: the helper only reads the key, and the socket is released at once.
    unsafe {
        let socket = bpf_sk_lookup_tcp(context, tuple.cast_mut().cast(), size, namespace, 0);
        if socket.is_null() {
            return false;
        }
        bpf_sk_release(socket.cast());
    }
    true
}

/// Like [`has_socket`], but a listener does not count, and a handshake or TIME_WAIT does.
#[inline(always)]
pub fn has_connection<A>(context: *mut c_void, key: &FlowKey<A>) -> bool {
    let (tuple, size) = (core::ptr::from_ref(key), size_of::<FlowKey<A>>() as u32);
    let namespace = BPF_F_CURRENT_NETNS as u64;
    let Some(is_looking_up) = CpuVariable::get::<u32>(CpuVariable::IS_LOOKING_UP) else {
        return false;
    };
    // SAFETY: the element belongs to this CPU. The helper only reads the key, and the socket is
    // released after its state is read.
    unsafe {
        // Anyone can cause this lookup, so it must not count as the host's lookup for a SYN.
        is_looking_up.write_volatile(1);
        let socket = bpf_skc_lookup_tcp(context, tuple.cast_mut().cast(), size, namespace, 0);
        is_looking_up.write_volatile(0);
        if socket.is_null() {
            return false;
        }
        let state = (&raw const (*socket).state).read_volatile();
        bpf_sk_release(socket.cast());
        state != BPF_TCP_LISTEN
    }
}

/// Returns true if [`has_connection`] has caused the current lookup.
#[inline(always)]
pub fn is_own_lookup() -> bool {
    let is_looking_up = CpuVariable::get::<u32>(CpuVariable::IS_LOOKING_UP);
    // SAFETY: the element belongs to this CPU.
    is_looking_up.is_some_and(|flag| unsafe { *flag } != 0)
}
