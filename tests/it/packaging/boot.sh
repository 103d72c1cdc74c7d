#!/bin/sh
# Boots a clean Debian: systemd as process 1 of its own namespaces, but for the network,
# which is the caller's. Nothing is written to BASE, and nothing outlives process 1.
# Usage: unshare --mount boot.sh BASE PACKAGES EMPTY
set -e
base=$1 packages=$2 place=$3
mount --make-rprivate /
mount -t tmpfs tmpfs "$place"
mkdir "$place/upper" "$place/work" "$place/root"
root=$place/root
mount -t overlay -o "lowerdir=$base,upperdir=$place/upper,workdir=$place/work" overlay "$root"
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,ro,bind "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t bpf -o mode=700 bpf "$root/sys/fs/bpf"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
mount --bind "$packages" "$root/mnt"
cd "$root"
mkdir before
pivot_root . before
umount -l before
rmdir before
exec env -i container=lb-tests PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd
