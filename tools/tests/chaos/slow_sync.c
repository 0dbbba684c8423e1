/* Preloaded into a node: each fdatasync takes 0.4 s longer while the file in SLOW_SYNC exists. Data disks do not use that call. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    const char *path = getenv("SLOW_SYNC");
    if (path && access(path, F_OK) == 0) {
        usleep(400000);
    }
    return syscall(SYS_fdatasync, descriptor);
}
