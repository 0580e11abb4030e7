/* Shifts the clocks of a process by the two numbers of seconds in the file $CLOCK_SHIFTS: the monotonic one, and the wall clock. */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile long *shifts;

__attribute__((constructor)) static void map_shifts(void) {
    int file = open(getenv("CLOCK_SHIFTS"), O_RDONLY);
    shifts = mmap(NULL, 2 * sizeof *shifts, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (shifts && (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE)) now->tv_sec += shifts[0];
    if (shifts && clock == CLOCK_REALTIME) now->tv_sec += shifts[1];
    return result;
}

int gettimeofday(struct timeval *now, void *zone) {
    int result = syscall(SYS_gettimeofday, now, zone);
    if (shifts) now->tv_sec += shifts[1];
    return result;
}
