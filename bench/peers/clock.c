/* Slows the clock of a kernel in user mode, into which it is preloaded.
 *
 * At a pace of 4, a LUN that needs 2 ms answers in 0.5 ms by the clock of the node. So all timers of a filesystem keep
 * their true proportion to the latencies, and the processor seems 4 times as fast. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>

#include "pace.h"

#define LONGEST_WAIT (SECOND / 20) /* A change of the pace reaches a sleeping node in this time. */

static volatile struct pace *page;
static volatile int64_t latest;
static int (*real_gettime)(clockid_t, struct timespec *);
static int (*real_settime)(timer_t, int, const struct itimerspec *, struct itimerspec *);

__attribute__((constructor)) static void prepare(void)
{
    page = map_pace();
    real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_settime = dlsym(RTLD_NEXT, "timer_settime");
}

int clock_gettime(clockid_t clock, struct timespec *time)
{
    int line = page->current, status = real_gettime(clock, time);

    if (clock == CLOCK_MONOTONIC) {
        int64_t passed = time->tv_sec * SECOND + time->tv_nsec - page->lines[line].host;
        int64_t now = page->lines[line].node + passed * 100 / page->lines[line].pace;

        latest = now = now > latest ? now : latest;
        *time = (struct timespec){now / SECOND, now % SECOND};
    }
    return status;
}

/* An early interrupt does no harm, because the kernel sets the timer again. */
int timer_settime(timer_t timer, int flags, const struct itimerspec *wanted, struct itimerspec *former)
{
    struct itimerspec slowed = *wanted;
    int64_t wait = (wanted->it_value.tv_sec * SECOND + wanted->it_value.tv_nsec) * page->lines[page->current].pace / 100;

    slowed.it_value = (struct timespec){0, wait < LONGEST_WAIT ? wait : LONGEST_WAIT};
    return real_settime(timer, flags, &slowed, former);
}
