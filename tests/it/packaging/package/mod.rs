//! Tests of the Debian package, the tarball and the RPM.

mod application_host;
mod install;
mod restart_check;
mod rpm;
