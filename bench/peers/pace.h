/* The page with which rig.py sets the pace of the kernels and of the fabric. A pace is in hundredths. */

#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

#define SECOND 1000000000LL

/* rig.py fills the line that is not in use, and then names it in `current`. */
struct pace {
    int64_t latency; /* The fabric multiplies its delays by this pace. With 0 it answers at once. */
    int64_t current;
    struct {
        int64_t host, node; /* the two clocks at the last change, in nanoseconds */
        int64_t pace;
    } lines[2];
};

static inline volatile struct pace *map_pace(void)
{
    int file = open(getenv("RIG_PACE"), O_RDONLY);
    void *page = mmap(NULL, sizeof(struct pace), PROT_READ, MAP_SHARED, file, 0);

    close(file);
    return page;
}
