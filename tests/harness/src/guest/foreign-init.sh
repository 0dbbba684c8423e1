#!/bin/sh
# The first process of the image `foreign`. It opens the encrypted disk if there is one, and then executes the lines of its console.
export PATH=/usr/sbin:/usr/bin TPM2TOOLS_TCTI=device:/dev/tpmrm0 DM_DISABLE_UDEV=1
for mount in proc:/proc sysfs:/sys devtmpfs:/dev tmpfs:/run; do mount -t "${mount%:*}" none "${mount#*:}" 2>/dev/null; done
modprobe -a e1000e vmxnet3 sr_mod
cd /run
# Linux names disks in the order in which they answer.
second=/dev/$(ls /sys/devices/pci*/*/ata2/host*/target*/*/block 2>/dev/null)

unlock() {
    tpm2_unseal -c 0x81000001 -p pcr:sha256:7 >key && cryptsetup open --key-file key "$second" secret
}

# Encrypts the second disk. Its key is in the TPM only, which gives it out only under the present policy of Secure Boot.
seal() {
    head -c 32 /dev/urandom >key &&
        cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 "$second" key &&
        tpm2_createprimary -Q -G ecc -c primary -a 'restricted|decrypt|fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda' &&
        tpm2_createpolicy -Q --policy-pcr -l sha256:7 -L policy &&
        tpm2_create -Q -C primary -L policy -i key -c sealed &&
        tpm2_evictcontrol -Q -c sealed 0x81000001 && unlock
}

# These modules are where nothing finds them by itself.
load_virtio() {
    for name in "" _ring _pci_legacy_dev _pci_modern_dev _pci "_$1"; do insmod "/opt/virtio$name.ko"; done
}

start_agent() {
    load_virtio console
    until [ -e /dev/vport?p1 ]; do sleep 1; done
    qemu-ga --daemonize --path /dev/vport?p1 --statedir /run "$@"
}

if cryptsetup isLuks "$second" 2>/dev/null; then unlock; fi
stty -echo
echo "foreign guest is ready"
while read -r tag line; do
    eval "$line" </dev/null >/run/answer 2>&1
    echo "$tag exit $? $(cat /run/answer) $tag end"
done
