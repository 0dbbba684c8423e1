#!/bin/busybox sh
# The first process of the test guest. It loads the modules, prints `ready` on the second serial port, and executes the
# commands that it reads there. Each line is one shell command. The answer is a line `exit CODE LENGTH`, followed by LENGTH
# bytes of output. Errors before `ready` are on the first serial port. The power button powers the guest off.
# With `watch` on the kernel's command line the second port is not used, and the guest prints its disks on the first port
# whenever they change. With `script=HEX` it runs that text in a shell, whose output is on the first port.
export PATH=/bin:/sbin:/usr/bin:/usr/sbin HOME=/root
/bin/busybox mkdir -p /proc /sys /dev /tmp /mnt /root /run
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mount -t tmpfs tmpfs /tmp
while read -r module; do
    insmod "/modules/$module" || echo "init: $module did not load"
done </modules/order
for button in /dev/input/event*; do
    # The kernel fails disk requests while it powers off, so all other processes are stopped first.
    (dd if="$button" bs=24 count=1 of=/dev/null 2>/dev/null && kill -STOP -1 && sync && poweroff -f) &
done
if [ -n "$script" ]; then
    sh -c "$(echo "$script" | xxd -r -p)"
    echo "UNIBODY-GUEST FAIL the script has ended"
    sleep 1000000
fi
if grep -qw watch /proc/cmdline; then
    while true; do
        disks=$(echo /sys/block/vd*)
        [ "$disks" = "$told" ] || echo "UNIBODY-GUEST OK disks $disks"
        told=$disks
        sleep 1
    done
fi
exec 3<>/dev/ttyS1
stty raw -echo <&3
echo ready >&3
while IFS= read -r line <&3; do
    sh -c "$line" </dev/null >/tmp/answer 2>&1
    code=$?
    printf 'exit %d %d\n' "$code" "$(stat -c %s /tmp/answer)" >&3
    cat /tmp/answer >&3
done
echo 'init: the command port closed'
poweroff -f
