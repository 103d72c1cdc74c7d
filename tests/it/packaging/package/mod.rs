//! Tests of the Debian package, the tarball and the RPM.

mod install;
mod rpm;
