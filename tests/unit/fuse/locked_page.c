/* Stands for the kernel's wait for a locked page. The reply to a request whose number has the mark of threads_rig.py
 * waits until the descriptor in that number is readable. */
#include <poll.h>
#include <stdint.h>
#include <string.h>
#include <unistd.h>

ssize_t __real_write(int fd, const void *message, size_t length);

ssize_t __wrap_write(int fd, const void *message, size_t length)
{
    uint64_t unique;

    memcpy(&unique, (const char *)message + 8, sizeof unique);
    if (unique >> 48 == 0xb10c)
        poll(&(struct pollfd){.fd = unique >> 32 & 0xffff, .events = POLLIN}, 1, -1);
    return __real_write(fd, message, length);
}
