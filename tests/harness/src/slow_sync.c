/* Preloaded into a node: each fdatasync takes SLOW_SYNC_MS longer while the file in SLOW_SYNC exists. Data disks do not use that call. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    const char *path = getenv("SLOW_SYNC");
    for (int left = atoi(getenv("SLOW_SYNC_MS")); left > 0 && access(path, F_OK) == 0; left -= 100) {
        usleep(100000);
    }
    return syscall(SYS_fdatasync, descriptor);
}
