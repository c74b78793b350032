/* For LD_PRELOAD: delay each sync by the microseconds that the file SYNC_DELAY_FILE holds, if it exists. */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    const char *path = getenv("SYNC_DELAY_FILE");
    FILE *file = path ? fopen(path, "re") : NULL;
    unsigned microseconds = 0;
    if (file) {
        if (fscanf(file, "%u", &microseconds) != 1) microseconds = 0;
        fclose(file);
    }
    if (microseconds) usleep(microseconds);
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
int syncfs(int fd) { return delayed(SYS_syncfs, fd); }
