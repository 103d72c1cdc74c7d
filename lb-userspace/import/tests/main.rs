//! The tests of the public interface. They are one program, which compiles faster than several.

mod clusters;
mod direct;
mod dropped;
mod http_mode;
mod import;
mod proxy_protocol;
mod tls;
mod traffic;
