/* Keeps Linux 6.1 in user mode from losing interrupts. It is preloaded into that kernel.
 *
 * That kernel reads the events of its devices into one global array, and handles one after the other. Between two of
 * them it can be interrupted again, and then overwrites the events that it has not handled. They are edge-triggered,
 * so a request of a disk then waits until another one completes. With a single event for each call, none is left in
 * the array. The kernel repeats the call until there is no event. */

#include <stddef.h>
#include <sys/epoll.h>

int epoll_wait(int set, struct epoll_event *events, int room, int milliseconds)
{
    return epoll_pwait(set, events, room > 1 ? 1 : room, milliseconds, NULL);
}
