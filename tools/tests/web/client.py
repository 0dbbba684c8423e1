"""Uses a cluster by the client that openapi-python-client has generated."""

import io
import os
import sys
import time

from generated import AuthenticatedClient
from generated import models as m
from generated.api.act import delete_vm, delete_volume, get_vm_spec, set_vm_spec
from generated.api.data import upload
from generated.api.kinds import get_disk, get_node, get_volume, list_disks, list_nodes, list_vms, list_volumes
from generated.api.tasks import submit_task, task
from generated.api.users import remove_user
from generated.types import File

client = AuthenticatedClient(f"https://{sys.argv[1]}", token=sys.argv[2], verify_ssl=False, httpx_args={"trust_env": False})


def call(route, *path, status=range(200, 300), **more):
    answer = route.sync_detailed(*path, client=client, **more)
    assert answer.status_code in status, answer
    return answer


data = os.urandom(1 << 20)
source = m.SourceType2(m.Upload(file="a.raw", size=len(data)))
call(submit_task, "one", body=m.WorkType1(m.Importing(name="disk", from_=source)))
call(upload, "one", offset=0, body=File(io.BytesIO(data)))
while (state := call(task, "one").parsed).state in ("uploading", "waiting", "running"):
    time.sleep(0.2)
assert call(get_volume, "disk").parsed.size == len(data), state

spec = m.VmSpec(name="a", memory="64M", notes="Büro\n\"倉庫\"", volumes=[m.VolumeSpec(name="disk", bus=m.Bus.SATA)])
call(set_vm_spec, "a", body=spec, if_none_match="*")
call(set_vm_spec, "a", body=spec, if_none_match="*", status=[412])
read = call(get_vm_spec, "a")
call(set_vm_spec, "a", body=read.parsed)
assert read.parsed.notes == spec.notes and call(get_vm_spec, "a").content == read.content

read.parsed.memory, read.parsed.tags = "96M", ["new"]
for status in 204, 412:
    call(set_vm_spec, "a", body=read.parsed, if_match=read.headers["etag"], status=[status])
assert [(vm.memory, vm.tags) for vm in call(list_vms).parsed] == [(96 << 20, ["new"])]
assert [call(get_node, node.name).parsed.alive for node in call(list_nodes).parsed] == [True, True]
assert {call(get_disk, disk.uuid).parsed.node for disk in call(list_disks).parsed} == {"n1", "n2"}

call(delete_vm, "a")
call(delete_volume, "disk")
assert call(list_vms).parsed == call(list_volumes).parsed == []
for route, status in (get_vm_spec, 404), (delete_volume, 404), (remove_user, 409):
    assert call(route, "a", status=[status]).parsed.code == "not-found"
