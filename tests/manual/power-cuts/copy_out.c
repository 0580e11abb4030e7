// Runs in the guest: copy_out DEVICE TYPE OUT_DEVICE. Mounts the device, so that the kernel replays its journal, and copies all
// files to the other device. Direct I/O leaves the copying to qemu, which is much faster than the emulated processor.
//
// Prints "SIZE OFFSET PATH" for each file. A folder has the size -1. A piece of the reserve has no data, and the offset -1.
#define _GNU_SOURCE
#include <fcntl.h>
#include <ftw.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <unistd.h>

#define MOUNT_POINT "/mnt"
#define BLOCK_BYTES 4096
#define BUFFER_BYTES (1L << 20)

static char buffer[BUFFER_BYTES] __attribute__((aligned(BLOCK_BYTES)));
static int out;
static long out_offset;

static int fail(const char *what) {
    perror(what);
    return 1;
}

static int copy(const char *path, const struct stat *found, int kind, struct FTW *place) {
    const char *name = path + strlen(MOUNT_POINT);
    if (kind == FTW_D) return printf("-1 -1 %s\n", name) < 0;
    if (strstr(path, "/RESERVE-")) return printf("%ld -1 %s\n", found->st_size, name) < 0;
    printf("%ld %ld %s\n", found->st_size, out_offset, name);

    int file = open(path, O_RDONLY | O_DIRECT);
    for (long at = 0; at < found->st_size; at += BUFFER_BYTES) {
        long left = (found->st_size - at + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES;
        long bytes = left < BUFFER_BYTES ? left : BUFFER_BYTES;
        if (pread(file, buffer, bytes, at) <= 0 || pwrite(out, buffer, bytes, out_offset) != bytes) return fail(path);
        out_offset += bytes;
    }
    return close(file);
}

int main(int count, char **words) {
    if (count != 4) return 2;

    // The host has changed the disk since the last mount.
    int device = open(words[1], O_RDONLY);
    if (ioctl(device, BLKFLSBUF, 0) || close(device)) return fail(words[1]);
    if (mount(words[1], MOUNT_POINT, words[2], MS_NOATIME, "")) return fail("mount");

    out = open(words[3], O_WRONLY | O_DIRECT);
    int has_failed = nftw(MOUNT_POINT, copy, 16, FTW_PHYS);
    return umount(MOUNT_POINT) || has_failed;
}
