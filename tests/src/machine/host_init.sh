#!/busybox/busybox sh
# The initramfs of a virtual host: loads the drivers, configures the NIC, copies the test's files to
# the disk, and starts systemd. The kernel passes ADDRESS from its command line.
/busybox/busybox --install -s /busybox
PATH=/busybox
mkdir -p /dev /disk
mount -t devtmpfs dev /dev
exec </dev/null >/dev/console 2>&1
echo "the initramfs runs"

# A module fails to load until its dependencies are loaded.
for round in 1 2 3 4; do
	for module in /modules/*; do
		[ -e "$module" ] && insmod "$module" 2>/dev/null && rm "$module"
	done
done

set -e
ip address add "$ADDRESS" dev eth0
ip link set eth0 up
mount -t ext4 /dev/vda /disk
cp -R /files/. /disk/
exec switch_root /disk /lib/systemd/systemd
