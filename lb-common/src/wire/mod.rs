//! The wire format: addresses and headers in a packet.

pub mod addr;
pub mod big_tcp;
pub mod checksum;
pub mod eth;
pub mod fragment;
pub mod frame;
pub mod icmp;
pub mod ipv4;
pub mod ipv6;
pub mod key;
pub mod network;
pub mod proxy_header;
pub mod tcp;
