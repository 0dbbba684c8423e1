#!/bin/busybox sh
# The first process of the Linux guest of the drill of VMMs. `console.rs` describes its lines. It writes only to the first half
# of its disk: the data of a generation at 0, its mark at 512 KiB, a checked load at 1 MiB, and the measured one from 2 MiB on.
/bin/busybox mkdir -p /proc /sys /tmp
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /bin
export PATH=/bin LD_LIBRARY_PATH=/lib
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
# fio aborts if the size of a cache line is no power of two, as some VMMs report it. Without the file it takes a default.
mount -t tmpfs none /sys/devices/system/cpu/cpu0/cache 2>/dev/null

say() {
    line="UNIBODY-GUEST OK $1"
    shift
    for number; do line="$line $(printf %08x "$number")"; done
    printf '%s\n' "$line" "$line"
}
fail() {
    echo "UNIBODY-GUEST FAIL $* $(head -c 300 /tmp/errors | tr '\n' ' ')"
    while :; do sleep 1000; done
}
figure() { tr -d ' \n' </tmp/result | grep -o "$1[0-9]*" | head -n 1 | sed 's/.*://'; }
content() { { echo "$token"; seq "${1}0000000" "${1}0032768"; } | head -c 262144; }

for module in /modules/*; do
    [ ! -e "$module" ] || insmod "$module"
done 2>/tmp/errors
[ -b /dev/vda ] || sleep 3
[ -b /dev/vda ] || fail "it finds no disk: its kernel needs devtmpfs, virtio_pci and virtio_blk, built in or as modules."
# The kernel has read the partition table.
say began

dd if=/dev/vda of=/tmp/mark bs=4k skip=128 count=1 2>/tmp/errors || fail "a read has failed:"
read -r marked generation </tmp/mark
[ "$marked" = "$token" ] || generation=0
dd if=/dev/vda of=/tmp/data bs=256k count=1 2>/tmp/errors || fail "a read has failed:"
result=found
[ "$generation" = 0 ] || content "$generation" | cmp -s - /tmp/data || result=differs
say $result "$generation"
generation=$((generation + 1))
content "$generation" >/tmp/data
echo "$token $generation" >/tmp/mark
{ dd if=/tmp/data of=/dev/vda bs=256k conv=fsync && dd if=/tmp/mark of=/dev/vda bs=4k seek=128 conv=sync,fsync; } 2>/tmp/errors ||
    fail "a write has failed:"
say wrote "$generation"

fio --output-format=json --output=/tmp/result /measured.fio >/tmp/errors 2>&1 || fail "fio has failed:"
iops=$(figure '"iops":')
p99=$(figure '"lat_ns":[^}]*"99.000000":')
[ -n "$iops" ] && [ -n "$p99" ] || fail "fio has reported no IOPS or no p99."
say fio "$iops" $((p99 / 100))
fio --output=/dev/null /checked.fio >/tmp/errors 2>&1
fail "its checked load has ended:"
