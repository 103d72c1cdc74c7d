//! Tests of the files and handshakes of services, without sockets.

mod authority;
mod clients;
mod dates;
mod files;
mod openssl;
mod port;
mod sections;
mod servers;
mod site;
