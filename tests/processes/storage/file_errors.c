/* A preloaded library that makes file operations fail. The link $FILE_ERROR says "OPERATION ERRNO PART_OF_PATH".
 * The folder $FILE_ERROR_MET appears when one has failed. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails_at(const char *operation, const char *path) {
    char order[300] = {0}, wanted[16], part[256];
    int number;
    if (readlink(getenv("FILE_ERROR"), order, sizeof order - 1) < 0) return 0;
    if (sscanf(order, "%15s %d %255s", wanted, &number, part) != 3) return 0;
    if (strcmp(wanted, operation) != 0 || strstr(path, part) == NULL) return 0;

    mkdir(getenv("FILE_ERROR_MET"), 0700);
    errno = number;
    return 1;
}

static int fails(const char *operation, int file) {
    char link[40], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && fails_at(operation, path);
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = flags & O_CREAT ? va_arg(rest, int) : 0;
    va_end(rest);
    return fails_at("open", path) ? -1 : syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t at) {
    return fails("read", file) ? -1 : syscall(SYS_pread64, file, bytes, count, at);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t at) {
    return fails("write", file) ? -1 : syscall(SYS_pwrite64, file, bytes, count, at);
}

int fsync(int file) { return fails("sync", file) ? -1 : syscall(SYS_fsync, file); }

int fdatasync(int file) { return fails("sync", file) ? -1 : syscall(SYS_fdatasync, file); }

int rename(const char *from, const char *to) {
    return fails_at("rename", from) ? -1 : renameat(AT_FDCWD, from, AT_FDCWD, to);
}
