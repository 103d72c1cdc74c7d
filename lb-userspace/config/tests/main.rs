//! The tests of the public interface. They are one program, which compiles faster than several.

mod config_accepts;
mod config_refusals;
mod grpc;
mod pods;
mod proxy_paths;
mod service_tls;
mod systems;
