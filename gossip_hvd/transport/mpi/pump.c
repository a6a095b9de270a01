/* The loop of pump.py, which needs Python's lock once instead of once for each fragment. */

#include <stdint.h>
#include <time.h>

/* MPI_Iprobe. A communicator is a pointer or an int; either is passed in one register. */
typedef int (*probe)(int source, int tag, intptr_t comm, int *found, void *status);

static double used(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return (double)now.tv_sec + 1e-9 * (double)now.tv_nsec;
}

/* Returns the processor seconds of the last call. */
double gossip_pump(probe call, intptr_t comm, int source, int tag, double idle, double longest) {
    int64_t status[32];
    int found;
    double begin = used(), now = begin, before;
    do {
        before = now;
        call(source, tag, comm, &found, status);
        now = used();
    } while (now - before > idle && now - begin < longest);
    return now - before;
}
