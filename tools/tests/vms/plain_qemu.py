#!/usr/bin/python3 -I
"""A translator that runs QEMU as an unknown VMM: without QMP, and without reconnection."""
import json, sys

vm = json.load(sys.stdin)
if vm["vcpus"] > 1:
    sys.exit("this build has one vCPU")
size = vm["memory_bytes"]
words = f"""-nodefaults -no-user-config -display none -serial stdio -machine q35,accel={vm["accel"]},memory-backend=m
    -smp 1,maxcpus=2 -m {size >> 20} -object memory-backend-memfd,id=m,size={size},share=on""".split()
words += ["-kernel", vm["kernel"], "-append", vm["cmdline"]]
for index, disk in enumerate(vm["disks"]):
    words += ["-chardev", f"socket,id=d{index},path={disk['socket']}", "-device", f"vhost-user-blk-pci,chardev=d{index},num-queues=1"]
json.dump({"arguments": words}, sys.stdout)
