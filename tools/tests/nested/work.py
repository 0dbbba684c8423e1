"""File system work of the guest, in each of several directories at once.

    work.py write DIRECTORY...    goes on until the file /run/stop exists
    work.py check DIRECTORY...

In round N each directory gets the file N, durably, and loses the file N - KEPT after checking it. A file's content follows from its
path. All reads go to the disk. Both commands check all files first, and print the last complete round.
Then `write` prints the number of each round that it completes, also on the console.
"""

import mmap
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor

KEPT = 16
BLOCK = 4096
BLOCKS_MAX = 32


def content(path):
    source = random.Random(path)
    return source.randbytes(source.randint(1, BLOCKS_MAX) * BLOCK)


def check_file(path):
    file = os.open(path, os.O_RDONLY | os.O_DIRECT)
    with mmap.mmap(-1, (BLOCKS_MAX + 1) * BLOCK) as buffer:
        if buffer[: os.readv(file, [buffer])] != content(path):
            sys.exit(f"{path} has wrong data")
    os.close(file)


def check(directory):
    """Returns the number of the directory's last file."""
    os.makedirs(directory, exist_ok=True)
    numbers = [int(name) for name in os.listdir(directory) if name != "new"]
    last = max(numbers, default=0)
    for number in range(max(1, last - KEPT + 1), last + 1):
        check_file(f"{directory}/{number}")
    return last


def write(directory, number):
    path, old = f"{directory}/{number}", f"{directory}/{number - KEPT}"
    with open(f"{directory}/new", "wb") as file:
        file.write(content(path))
        file.flush()
        os.fsync(file.fileno())
    os.rename(f"{directory}/new", path)
    handle = os.open(directory, os.O_RDONLY)
    os.fsync(handle)
    os.close(handle)
    check_file(path)
    # A round that a crash has cut short is done again.
    if os.path.exists(old):
        check_file(old)
        os.remove(old)


command, *directories = sys.argv[1:]
last = min(map(check, directories))
print(last, flush=True)
with ThreadPoolExecutor(len(directories)) as pool:
    while command == "write" and not os.path.exists("/run/stop"):
        last += 1
        list(pool.map(lambda directory: write(directory, last), directories))
        print(last, flush=True)
        with open("/dev/console", "w") as console:
            print(f"round {last}.", file=console)
