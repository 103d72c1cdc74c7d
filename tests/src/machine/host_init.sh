#!/busybox/busybox sh
# The initramfs of a virtual host: loads the drivers, configures the NIC, copies the test's files to
# the disk, and starts systemd. The kernel passes ADDRESS from its command line.
/busybox/busybox --install -s /busybox
PATH=/busybox
mkdir -p /dev /disk
mount -t devtmpfs dev /dev
exec </dev/null >/dev/console 2>&1
echo "the initramfs runs"

# The disk has neither udev nor modules. Each module comes after its dependencies. A module without
# a file is built into the kernel.
for module in virtio virtio_ring virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk \
	failover net_failover virtio_net sch_ingress cls_bpf inet_diag tcp_diag \
	crc32c_generic libcrc32c nfnetlink nf_tables nf_defrag_ipv4 nf_defrag_ipv6 nf_conntrack x_tables \
	ip_tables nft_compat nft_limit nf_reject_ipv4 ipt_REJECT xt_addrtype xt_conntrack xt_limit xt_multiport \
	xt_recent xt_tcpudp; do
	insmod /modules/$module.ko* 2>/dev/null
done

set -e
ip address add "$ADDRESS" dev eth0
ip link set eth0 up
mount -t ext4 /dev/vda /disk
cp -R /files/. /disk/
chmod a-x /disk/etc/systemd/system/shell*
# The machine cannot download packages, and reading their lists takes long in an emulation.
rm -f /disk/etc/apt/sources.list
exec switch_root /disk /lib/systemd/systemd
