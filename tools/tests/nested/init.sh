#!/bin/sh
# The first process of the machine. The test writes to the second serial port, and the third has a shell.
export PATH=/srv/bin:/usr/sbin:/usr/bin HOME=/root UNIBODY_NODE=/srv/node UNIBODY_IN_MACHINE=1 UNIBODY=/srv/bin/unibody TMPDIR=/srv
cd /srv
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mkdir /dev/pts
mount -t devpts devpts /dev/pts
mount -t tmpfs tmpfs /run
ip link set lo up
setsid sh -i <>/dev/ttyS2 >&0 2>&0 &
{
    stty -opost <&1
    modprobe -a kvm_amd tun vhost_net virtio_pci virtio_rng && chmod 666 /dev/kvm /dev/net/tun &&
        nested --ignored --nocapture --quiet "nested::$TEST"
    echo "machine: exit code $?"
} >/dev/ttyS1 2>&1
sync
sleep infinity
