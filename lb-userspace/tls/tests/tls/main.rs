//! Tests of the files and handshakes of services, without sockets.

mod files;
mod port;
mod servers;
mod site;
