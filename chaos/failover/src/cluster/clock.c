// Preloaded into the processes of one server. From START_NS on, their CLOCK_BOOTTIME, by which all
// leases end, makes PERMILLE milliseconds in a second. All of them compute the same time.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*_Atomic real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (result == 0 && clock == CLOCK_BOOTTIME) {
        long long ns = now->tv_sec * 1000000000LL + now->tv_nsec;
        ns = START_NS + (ns - START_NS) / 1000 * PERMILLE;
        *now = (struct timespec){ns / 1000000000, ns % 1000000000};
    }
    return result;
}
