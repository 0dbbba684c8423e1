#!/bin/bash
# Has a release store all that it can, and packs it as a fixture for fixtures.rs. Run it as root, once for each new release:
#
#     make-fixture.sh PROGRAM FIXTURE.tar.xz
#
# It needs QEMU, OVMF and swtpm.
set -euo pipefail
[ $$ = 1 ] || exec unshare --mount --net --pid --fork --mount-proc "$0" "$@"
program=$(realpath "$1") fixture=$(realpath "$2")
# The nodes store this path, so the test mounts the fixture there too.
dir=/run/unibody-fixture
mount --mkdir -t tmpfs tmpfs $dir
cd $dir
ip link set lo up
for n in 1 2 3 4; do ip address add 10.77.0.$n/32 dev lo; done
export UNIBODY_NODE=$dir/n1

u() { "$program" "$@"; }
retry() {
    for _ in $(seq 240); do
        if "$@" >/dev/null 2>error; then return; fi
        sleep 0.5
    done
    cat error >&2
    return 1
}
says() { u status --json | tr -d ' \n' | grep -qE "$1"; }
is_whole() { ! says '"state":"(degraded|healing|opening|attaching|unavailable)' && says '"state":"healthy"'; }

# Starts a node or a server in the background, and waits until it is ready.
start() {
    local name=$1
    shift
    "$program" "$@" >"$name.out" 2>>"$name.log" &
    echo $! >"$name.pid"
    retry grep -q ready "$name.out"
}

# Writes blocks that `bench --verify-only` knows by their seed.
fill() { u bench "$1" --fill --force --seed "$2" --bs 4K --size 16K >/dev/null; }
fill_volume() {
    retry u volume attach "$1" --on "${on:-n1}"
    fill "$(u volume attach "$1" --on "${on:-n1}")" "$2"
}

# `contents` lists what the test has to find: the kind, the name, the seed and the size.
expect() { echo "$1 $2 $3 16K" >>contents; }
volume() {
    u volume create "$1" --size 1M --copies "$3"
    fill_volume "$1" "$2"
}

define() {
    printf 'name = "%s"\nvcpus = 1\nmemory = "64M"\nvmm = "qemu"\n[boot]\nkernel = "/boot/none"\n[[volumes]]\nname = "%s"\n' "$1" "$1" >vm.toml
    u vm define vm.toml
}

node() {
    local n=$1
    shift
    u disk format "$dir/d$n.img" --size 128M --journal 256K
    start "n$n" node "$@" --dir "$dir/n$n" --name "n$n" --listen "10.77.0.$n:7400" --disk "$dir/d$n.img" --cores 0 --memory 1G
}

standalone_node() {
    mkdir alone
    for disk in a b; do u disk format "$dir/alone/$disk.img" --size 16M --journal 64K; done
    start alone serve --cores 0 --state $dir/alone/state --disk $dir/alone/a.img --disk $dir/alone/b.img
    env -u UNIBODY_NODE "$program" volume create v --size 1M --copies 2 --socket $dir/v.sock --control alone/state/control.sock
    fill $dir/v.sock 1
    disown "$(cat alone.pid)"
    kill -9 "$(cat alone.pid)"
}

# Another cluster backs up the VM that the first one follows as a standby.
other_site() {
    local UNIBODY_NODE=$dir/n4 on=n4
    node 4 init
    retry says '"state":"online"'
    volume far 10 1
    define far
    retry u backup create far --repository $dir/repository --password-file password
    disown "$(cat n4.pid)"
    kill -9 "$(cat n4.pid)"
    rm -r n4 d4.img
}

standalone_node
node 1 init
for n in 2 3; do node $n join "$(u node token --dir n1)"; done
retry says '("state":"online".*){3}'
retry says '("role":"voter".*){2}'
volume web 1 2
define web
volume busy 2 3
expect volume busy 2

echo secret >password
u backup create web --repository $dir/repository --password-file password
expect backup web 1
u snapshot create web before
expect snapshot web 1
fill_volume web 3
u volume clone web clone
expect volume clone 3
fill_volume web 4
expect volume web 4
u network create lab
u snapshot schedule web --daily 2

# The volume is full of data that compresses well.
head -c 4M /dev/zero | tr '\0' x >full.raw
u volume create coded --from full.raw --code 2+1 --cold-after 5 --stripe-width 2
fill_volume coded 5
retry says '"coded":[1-9]'
expect volume coded 5
u volume limit busy --iops 500
u user create ada --role viewer
u token create robot --role viewer

u cluster recovery-key >key
other_site
u standby follow far --copies 2 --repository $dir/repository --password-file password
u standby sync far
expect standby far 10
u vm create firmware --disk-size 1M --memory 128M --uefi --tpm on --network none --vmm qemu --accelerator tcg --cloud-init off
sleep 20
u vm kill firmware
u disk format $dir/e2.img --size 5M --journal 64K --encrypt
u disk add $dir/e2.img,class=secret --node-dir $dir/n2
retry u volume create secret --size 1M --copies 1 --class secret
fill_volume secret 6
expect volume secret 6
retry is_whole

# The nodes die under load. The log of n3 lacks the last entries, and its copies may be stale.
"$program" bench "$(u volume attach busy --on n1)" --rw randwrite --bs 4K --offset 65536 --size 16K --rate 5 --runtime 600 >/dev/null 2>&1 &
sleep 2
kill -STOP "$(cat n3.pid)"
retry u volume create late --size 1M --copies 1
disown -a
kill -9 -1
sleep 1
cat /proc/sys/kernel/random/boot_id >boot_id
rm -rf n?/vms n?/volumes ./*.pid ./*.out ./*.log error vm.toml full.raw
tar --create --sparse --sort=name --warning=no-file-ignored . | xz -9e >"$fixture"
