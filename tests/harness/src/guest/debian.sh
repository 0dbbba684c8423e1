#!/bin/sh
# `unshare --mount sh debian.sh CACHE` builds a Debian 12 cloud image in CACHE/debian, unless it is there: debian.qcow2, and copies
# of its kernel and initramfs. It needs root. The image boots by BIOS and by UEFI, and is made to boot fast under emulation.
set -eu
export PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
umask 022

# The copy of this script gets its final name last. So an image is used only if it is complete and this script has built it.
mkdir -p "$1"
exec 9>"$1/debian.lock"
flock 9
if cmp -s "$0" "$1/debian/built.sh"; then exit; fi
rm -rf --one-file-system "$1/debian"
mkdir "$1/debian"
cp "$0" "$1/debian/build.sh"
cd "$1/debian"

mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | head -n 1)
[ -n "$mirror" ] || { echo "apt knows no Debian mirror: run apt-get update" >&2; exit 1; }
apt-config dump Acquire::http Acquire::https Acquire::Check-Date Acquire::Check-Valid-Until >apt.conf

cloud=linux-image-cloud-amd64,tiny-initramfs,grub-pc-bin,systemd-sysv,udev,dbus,e2fsprogs,sudo,openssh-server
cloud=$cloud,cloud-init,cloud-guest-utils,iputils-ping,grub-efi-amd64-bin
# The guest reaches no mirror, so the dependencies of our package are installed here.
node=nftables,kmod,wireguard-tools,ethtool,iproute2,dnsmasq-base,qemu-utils,qemu-system-x86
tests=tcpdump,busybox-static,iptables
mmdebstrap --mode=root --variant=apt --include="$cloud,$node,$tests" --aptopt=apt.conf --aptopt='Acquire::Retries "5"' \
    --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/i18n/locales/*' \
    --setup-hook='mkdir -p "$1/etc/tiny-initramfs" && printf "%s\n" AUTO_MODULES=no MICROCODE=no \
        INCLUDE_MODULES=virtio_pci,virtio_blk >"$1/etc/tiny-initramfs/tiny-initramfs.conf"' \
    bookworm root "deb $mirror bookworm main"

rm -f root/etc/dpkg/dpkg.cfg.d/99mmdebstrap root/etc/apt/apt.conf.d/99mmdebstrap root/etc/ssh/ssh_host_*
: >root/etc/apt/sources.list
: >root/etc/resolv.conf
: >root/etc/machine-id
echo debian >root/etc/hostname
echo '127.0.0.1 localhost debian' >root/etc/hosts
echo '/dev/vda1 / ext4 rw 0 0' >root/etc/fstab
echo 'HostKey /etc/ssh/ssh_host_ed25519_key' >root/etc/ssh/sshd_config.d/test.conf
echo 'KexAlgorithms curve25519-sha256' >>root/etc/ssh/sshd_config.d/test.conf
echo 'Defaults !fqdn' >root/etc/sudoers.d/test
# Each stage of cloud-init starts Python again, so the modules that the tests need all run in one.
cat >root/etc/cloud/cloud.cfg.d/test.cfg <<'END'
datasource_list: [NoCloud]
ssh_genkeytypes: [ed25519]
cloud_init_modules: [growpart, resizefs, set_hostname, update_hostname, users-groups, ssh, set-passwords]
END
# A busy machine must not make the guest give up.
printf '%s\n' DefaultTimeoutStartSec=15min DefaultDeviceTimeoutSec=15min >>root/etc/systemd/system.conf
echo 'LoginGraceTime 0' >>root/etc/ssh/sshd_config.d/test.conf
sed -i 's/^LOGIN_TIMEOUT.*/LOGIN_TIMEOUT 0/' root/etc/login.defs

# With `systemd.wants=commands.service` the guest executes commands from its second serial port, as init.sh does.
cat >root/usr/local/bin/commands <<'END'
#!/bin/sh
exec 3<>/dev/ttyS1
stty raw -echo <&3
echo ready >&3
while IFS= read -r line <&3; do
    sh -c "$line" </dev/null >/run/answer 2>&1 3>&-
    code=$?
    printf 'exit %d %d\n' "$code" "$(stat -c %s /run/answer)" >&3
    cat /run/answer >&3
done
END
printf '%s\n' '[Service]' 'ExecStart=/bin/sh /usr/local/bin/commands' >root/etc/systemd/system/commands.service
chroot root systemctl --root=/ --quiet enable systemd-networkd
for unit in cloud-config.service cloud-final.service timers.target e2scrub_reap.service ldconfig.service \
    systemd-journal-catalog-update.service systemd-sysusers.service systemd-pstore.service systemd-binfmt.service \
    getty@tty1.service getty-static.service modprobe@.service sys-kernel-debug.mount sys-kernel-tracing.mount; do
    ln -sf /dev/null "root/etc/systemd/system/$unit"
done

cp root/boot/vmlinuz-* vmlinuz
cp root/boot/initrd.img-* initrd.img
mkdir -p root/boot/grub
fast='mitigations=off tsc=nowatchdog no_timer_check cryptomgr.notests norandmaps no5lvl noxsave init_on_alloc=0'
cat >root/boot/grub/grub.cfg <<END
serial
terminal_output serial
echo GRUB loads Linux
linux /vmlinuz root=/dev/vda1 rw console=ttyS0 quiet $fast
initrd /initrd.img
boot
END
# The boot sector loads the rest of GRUB from the sectors that follow it.
truncate -s 1536M disk
head -c 440 root/usr/lib/grub/i386-pc/boot.img | dd of=disk conv=notrunc status=none
chroot root grub-mkimage -O i386-pc -p '(hd0,msdos1)/boot/grub' -o /boot/grub/core.img \
    biosdisk part_msdos ext2 normal linux serial echo
dd if=root/boot/grub/core.img of=disk seek=1 conv=notrunc status=none
# The EFI partition lies before the root partition, which can then grow.
printf '%s\n' 'start=4MiB, type=83, bootable' 'start=1MiB, size=3MiB, type=ef' |
    sfdisk --quiet --no-reread --no-tell-kernel disk
chroot root grub-mkimage -O x86_64-efi -p '(,msdos1)/boot/grub' -o /boot/grub/core.efi \
    part_msdos ext2 normal linux serial echo
mformat -i disk@@1M -T 6144 -h 2 -s 32 ::
mmd -i disk@@1M ::EFI ::EFI/BOOT
mcopy -i disk@@1M root/boot/grub/core.efi ::EFI/BOOT/BOOTX64.EFI
mke2fs -q -F -t ext4 -d root -E offset=4194304,nodiscard,assume_storage_prezeroed=1 disk 1532M
qemu-img convert -f raw -O qcow2 disk debian.qcow2
rm -rf --one-file-system root disk apt.conf
mv build.sh built.sh
