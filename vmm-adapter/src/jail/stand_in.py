"""Plays a VMM that its guest has taken over: runs each line that comes by its API socket, and answers with the outcome."""
import ctypes, errno, fcntl, os, socket, struct, sys


def connect(path):
    socket.socket(socket.AF_UNIX).connect(path)


def call(number, *arguments):
    if ctypes.CDLL(None, use_errno=True).syscall(number, *arguments) < 0:
        raise OSError(ctypes.get_errno(), "")


def tap(name):
    with open("/dev/net/tun", "r+b", 0) as tun:
        fcntl.ioctl(tun, 0x400454CA, struct.pack("16sH22x", name.encode(), 0x5002))


def terminal():
    main = os.open("/dev/ptmx", os.O_RDWR | os.O_NOCTTY)
    fcntl.ioctl(main, 0x40045431, bytes(4))
    return os.readlink(f"/proc/self/fd/{fcntl.ioctl(main, 0x5441, os.O_RDWR | os.O_NOCTTY)}")


log = int(sys.argv[2])
api = socket.create_server(sys.argv[1], family=socket.AF_UNIX)
test = api.accept()[0]
for line in test.makefile():
    try:
        outcome = eval(line)
    except OSError as error:
        outcome = errno.errorcode[error.errno]
    test.sendall(f"{outcome}\n".encode())
