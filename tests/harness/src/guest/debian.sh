#!/bin/sh
# `unshare --mount sh debian.sh CACHE KIND` builds an image in CACHE/debian-KIND, unless it is there: debian.qcow2, and copies of its
# kernel and initramfs. It needs root. All kinds are made to boot fast under emulation.
#   cloud   Debian 12 for guests, with cloud-init. It boots by BIOS and by UEFI.
#   server  Debian 13 for nodes, with the drivers of real machines. It has no boot loader.
#   foreign Debian 12 as another hypervisor had it: without virtio. It boots by BIOS and by Secure Boot, into foreign-init.sh.
set -eu
export PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C
umask 022

# The copy of this script gets its final name last. So an image is used only if it is complete and this script has built it.
mkdir -p "$1"
kind=$2 dir=$1/debian-$2
exec 9>"$dir.lock"
flock 9
init=$(realpath "$(dirname "$0")/foreign-init.sh")
if cat "$0" "$init" | cmp -s - "$dir/built.sh"; then exit; fi
rm -rf --one-file-system "$dir"
mkdir "$dir"
cat "$0" "$init" >"$dir/build.sh"
cd "$dir"

mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | head -n 1)
[ -n "$mirror" ] || { echo "apt knows no Debian mirror: run apt-get update" >&2; exit 1; }
apt-config dump Acquire::http Acquire::https Acquire::Check-Date Acquire::Check-Valid-Until >apt.conf

base=tiny-initramfs,systemd-sysv,udev,dbus,e2fsprogs,iputils-ping,iproute2
export EARLY=virtio_pci,virtio_blk
if [ "$kind" = cloud ]; then
    release=bookworm
    packages=linux-image-cloud-amd64,grub-pc-bin,grub-efi-amd64-bin,sudo,openssh-server,cloud-init,cloud-guest-utils
elif [ "$kind" = foreign ]; then
    release=bookworm EARLY=ahci,sd_mod,crc32c_generic,ext4
    packages=linux-image-amd64,grub-pc-bin,grub-efi-amd64-signed,shim-signed,cryptsetup-bin,tpm2-tools,qemu-guest-agent,busybox-static
else
    release=trixie
    # The machine reaches no mirror, so the dependencies of our package are installed here.
    packages=linux-image-amd64,nftables,kmod,wireguard-tools,ethtool,dnsmasq-base,qemu-utils,qemu-system-x86
    packages=$packages,needrestart,procps,openssh-client,tcpdump,busybox-static,iptables,ca-certificates,curl
fi
mmdebstrap --mode=root --variant=apt --include="$base,$packages" --aptopt=apt.conf --aptopt='Acquire::Retries "5"' \
    --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/i18n/locales/*' \
    --dpkgopt='path-exclude=/usr/lib/modules/*/kernel/drivers/gpu/*' \
    --setup-hook='mkdir -p "$1/etc/tiny-initramfs" && printf "%s\n" AUTO_MODULES=no MICROCODE=no \
        INCLUDE_MODULES=$EARLY >"$1/etc/tiny-initramfs/tiny-initramfs.conf"' \
    --customize-hook='chroot "$1" sh -c "cd /opt && apt-get download libgcc-s1"' \
    "$release" root "deb $mirror $release main"

rm -f root/etc/dpkg/dpkg.cfg.d/99mmdebstrap root/etc/apt/apt.conf.d/99mmdebstrap root/etc/ssh/ssh_host_*
: >root/etc/apt/sources.list
: >root/etc/resolv.conf
: >root/etc/machine-id
echo debian >root/etc/hostname
echo '127.0.0.1 localhost debian' >root/etc/hosts
echo '/dev/vda1 / ext4 rw 0 0' >root/etc/fstab
# A busy machine must not make the guest give up.
printf '%s\n' '[Manager]' DefaultTimeoutStartSec=15min DefaultDeviceTimeoutSec=15min >>root/etc/systemd/system.conf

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

# The file system of the server is a module. Its initramfs is BusyBox with the modules that it needs, unpacked in their order.
# `FIRST=` on the kernel's command line names another first process.
server_initramfs() {
    mkdir -p early/dev early/mnt
    cp root/usr/bin/busybox early
    modules=$(chroot root modprobe -S "$(ls root/usr/lib/modules)" --show-depends -a virtio_blk crc32c_generic ext4 |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }')
    printf '%s\n' '#!/busybox sh' '/busybox mount -t devtmpfs dev /dev' >early/init
    for module in $modules; do
        xz -dc "root$module" >"early/$(basename "$module" .xz)"
        echo "/busybox insmod /$(basename "$module" .xz)" >>early/init
    done
    printf '%s\n' 'until /busybox mount -t ext4 /dev/vda1 /mnt; do /busybox sleep 1; done' '/busybox mount --move /dev /mnt/dev' \
        'exec /busybox switch_root /mnt "${FIRST:-/sbin/init}" "$@"' >>early/init
    chmod +x early/init
    (cd early && find . | ../root/usr/bin/busybox cpio -o -H newc) >initrd.img
}

cloud_settings() {
    printf '%s\n' 'HostKey /etc/ssh/ssh_host_ed25519_key' 'KexAlgorithms curve25519-sha256' 'LoginGraceTime 0' \
        >root/etc/ssh/sshd_config.d/test.conf
    echo 'Defaults !fqdn' >root/etc/sudoers.d/test
    sed -i 's/^LOGIN_TIMEOUT.*/LOGIN_TIMEOUT 0/' root/etc/login.defs
    # Each stage of cloud-init starts Python again, so the modules that the tests need all run in one.
    printf '%s\n' 'datasource_list: [NoCloud]' 'ssh_genkeytypes: [ed25519]' \
        'cloud_init_modules: [growpart, resizefs, set_hostname, update_hostname, users-groups, ssh, set-passwords]' \
        >root/etc/cloud/cloud.cfg.d/test.cfg
}

# $1: the root device, and more for the kernel.
boot_loaders() {
    mkdir -p root/boot/grub
    fast='mitigations=off tsc=nowatchdog no_timer_check cryptomgr.notests norandmaps no5lvl noxsave init_on_alloc=0'
    printf '%s\n' serial 'terminal_output serial' 'echo GRUB loads Linux' \
        "linux /vmlinuz root=$1 rw console=ttyS0 quiet $fast" 'initrd /initrd.img' boot >root/boot/grub/grub.cfg
    # The boot sector loads the rest of GRUB from the sectors that follow it.
    head -c 440 root/usr/lib/grub/i386-pc/boot.img | dd of=disk conv=notrunc status=none
    chroot root grub-mkimage -O i386-pc -p '(hd0,msdos1)/boot/grub' -o /boot/grub/core.img \
        biosdisk part_msdos ext2 normal linux serial echo
    dd if=root/boot/grub/core.img of=disk seek=1 conv=notrunc status=none
    chroot root grub-mkimage -O x86_64-efi -p '(,msdos1)/boot/grub' -o /boot/grub/core.efi \
        part_msdos ext2 normal linux serial echo
    mformat -i disk@@1M -T 14336 -h 2 -s 32 ::
    mmd -i disk@@1M ::EFI ::EFI/BOOT
    mcopy -i disk@@1M root/boot/grub/core.efi ::EFI/BOOT/BOOTX64.EFI
}

foreign_settings() {
    install "$init" root/init
    printf '%s\n' '#!/bin/sh' 'echo the agent shuts down >/dev/console' 'exec busybox poweroff -f' >shutdown
    install shutdown root/usr/sbin/shutdown
    find root/usr/lib/modules -name '*virtio*.ko' -exec mv -t root/opt {} +
    rm -r root/opt/virtio_net.ko root/opt/virtio_scsi.ko root/usr/lib/modules/*/kernel/sound \
        root/usr/lib/modules/*/kernel/drivers/media root/usr/lib/modules/*/kernel/drivers/net/wireless
    chroot root depmod "$(ls root/usr/lib/modules)"
    boot_loaders "UUID=$uuid rootwait init=/init"
    # The unsigned loader stays beside the signed ones, for a test of Secure Boot.
    mren -i disk@@1M ::EFI/BOOT/BOOTX64.EFI UNSIGNED.EFI
    mcopy -i disk@@1M root/usr/lib/shim/shimx64.efi.signed ::EFI/BOOT/BOOTX64.EFI
    mcopy -i disk@@1M root/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed ::EFI/BOOT/grubx64.efi
    printf '%s\n' 'search --file --set=root /boot/grub/grub.cfg' 'configfile /boot/grub/grub.cfg' >grub.cfg
    mmd -i disk@@1M ::EFI/debian
    mcopy -i disk@@1M grub.cfg ::EFI/debian
}

cp root/boot/vmlinuz-* vmlinuz
if [ "$kind" = server ]; then mib=3072; else mib=1536; fi
uuid=$(cat /proc/sys/kernel/random/uuid)
truncate -s "${mib}M" disk
# The EFI partition lies before the root partition, which can then grow.
printf '%s\n' 'start=8MiB, type=83, bootable' 'start=1MiB, size=7MiB, type=ef' |
    sfdisk --quiet --no-reread --no-tell-kernel disk
if [ "$kind" = cloud ]; then
    cp root/boot/initrd.img-* initrd.img
    cloud_settings
    boot_loaders /dev/vda1
elif [ "$kind" = foreign ]; then
    foreign_settings
else
    server_initramfs
fi
mke2fs -q -F -t ext4 -U "$uuid" -d root -E offset=8388608,nodiscard,assume_storage_prezeroed=1 disk "$((mib - 8))M"
qemu-img convert -f raw -O qcow2 disk debian.qcow2
rm -rf --one-file-system root early disk apt.conf
mv build.sh built.sh
