#!/bin/sh
# Runs COMMANDS as root in a clean Debian, in a copy of the sources in the working directory. The user
# `newcomer` owns them, and has sudo, rustup and this machine's Rust. The network is the caller's, for
# the downloads. Nothing is written to BASE.
# Usage: unshare --mount --pid --kill-child sh newcomer.sh BASE EMPTY COMMANDS
set -e
exec 2>&1
base=$1 place=$2 commands=$3
root=$place/root home=/home/newcomer
mkdir "$place/upper" "$place/work" "$root"
mount -t overlay -o "lowerdir=$base,upperdir=$place/upper,workdir=$place/work" overlay "$root"
mount -t proc proc "$root/proc"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount --rbind /sys "$root/sys"
mount --rbind /dev "$root/dev"
mount -t tmpfs tmpfs "$root/dev/shm"
mkdir -p "$root/etc/ssl/certs"
for file in /etc/resolv.conf /etc/hosts /etc/ssl/certs/ca-certificates.crt; do cp "$file" "$root$file"; done

chroot "$root" useradd newcomer
echo 'newcomer ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/newcomer"
mkdir -p "$root$home/lb" "$root$home/.cargo/bin" "$root$home/.rustup/toolchains"
tar -c --exclude=./target --exclude=./.git . | tar -xC "$root$home/lb"
sysroot=$(rustc --print sysroot)
toolchain=$(basename "$sysroot")
tar -cC "$sysroot/.." --exclude=share/doc "$toolchain" | tar -xC "$root$home/.rustup/toolchains"
cp "$(command -v rustup)" "$root$home/.cargo/bin"
for program in cargo rustc; do ln -s rustup "$root$home/.cargo/bin/$program"; done
chroot "$root" chown -R newcomer: $home

cd "$root"
mkdir before
pivot_root . before
umount -l before
cd $home/lb
exec env -i HOME=$home PATH=$home/.cargo/bin:/usr/local/bin:/usr/sbin:/usr/bin \
    RUSTUP_TOOLCHAIN="$toolchain" SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt sh -exc "$commands"
