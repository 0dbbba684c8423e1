#!/bin/sh
# Creates the machine's node in the directory $1, with the image $2 on the file `disk`. An import in the machine would take minutes.
# It needs namespaces of its own for mounts, the network and processes.
set -eu
mount --bind "$1" /srv
ln -s "$PWD/disk" /srv/disk
ip link set lo up
export PATH=/srv/bin:$PATH UNIBODY_NODE=/srv/node
unset UNIBODY_API UNIBODY_CONTROL
unibody disk format disk --size 6G
unibody node init --dir /srv/node --name n1 --cores 0 --memory 2G --disk /srv/disk &
for _ in $(seq 600); do
    unibody disk list 2>/dev/null | grep -q online && break
    sleep 0.1
done
unibody image create debian --from "$2" --copies 1
kill $!
wait $!
ln -sf /dev/vdc /srv/disk
