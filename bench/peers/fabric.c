/* One LUN and one Ethernet switch, which delay and record each request and each packet.
 *
 *   fabric IMAGE TRACE DISK_NS ONE_WAY_NS BYTES_PER_US IS_VOLATILE WIRE LISTENER [WIRE LISTENER ...]
 *
 * Each node has two descriptors: a socket for its frames, and one that accepts its iSCSI connection. trace.py describes
 * the lines of TRACE. */

#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>

#include "fabric.h"
#include "pace.h"

enum { NODES_MAX = 8, FRAME_MAX = 16384, ETHERNET_HEADER = 14, FIRST_WIRE = 7 };

/* Items become due in the order of their arrival, so a list is enough. */
struct line {
    pthread_mutex_t lock;
    pthread_cond_t filled;
    struct item *first, **last;
    int node;
};

static volatile struct pace *page;
static int image, trace, is_volatile, nodes, wires[NODES_MAX + 1], listeners[NODES_MAX + 1];
static int64_t disk_ns, one_way_ns, bytes_per_us;

static int64_t now(void)
{
    struct timespec time;

    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND + time.tv_nsec;
}

static int64_t paced(int64_t nanoseconds)
{
    return nanoseconds * page->latency / 100;
}

static void start(void *(*work)(void *), void *argument)
{
    pthread_t thread;

    pthread_create(&thread, NULL, work, argument);
}

/* -- lines of delay */

struct item *new_item(int socket, size_t length)
{
    struct item *item = malloc(sizeof *item + length);

    *item = (struct item){.begin = now(), .socket = socket, .length = length};
    return item;
}

static void add(struct line *line, struct item *item)
{
    pthread_mutex_lock(&line->lock);
    *line->last = item;
    line->last = &item->next;
    pthread_cond_signal(&line->filled);
    pthread_mutex_unlock(&line->lock);
}

static struct item *take(struct line *line)
{
    pthread_mutex_lock(&line->lock);
    while (!line->first)
        pthread_cond_wait(&line->filled, &line->lock);
    struct item *item = line->first;
    if (!(line->first = item->next))
        line->last = &line->first;
    pthread_mutex_unlock(&line->lock);
    return item;
}

static void *deliver(void *argument)
{
    struct line *line = argument;

    prctl(PR_SET_TIMERSLACK, 1);
    for (;;) {
        struct item *item = take(line);

        if (item->due > now())
            clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &(struct timespec){item->due / SECOND, item->due % SECOND}, NULL);
        int64_t end = now(); /* before the node can react, so that its next request does not overlap this one */
        send(item->socket, item->data, item->length, item->flags | MSG_NOSIGNAL);
        if (item->kind)
            dprintf(trace, "%ld %ld %d %c %ld %ld\n", item->begin, end, line->node, item->kind, item->place, item->bytes);
        free(item);
    }
    return NULL;
}

static struct line *new_line(int node)
{
    struct line *line = malloc(sizeof *line);

    *line = (struct line){PTHREAD_MUTEX_INITIALIZER, PTHREAD_COND_INITIALIZER, NULL, &line->first, node};
    start(deliver, line);
    return line;
}

/* -- the LUN */

/* Any number of requests wait side by side, but their bytes share the bandwidth of the array. */
void answer(struct line *line, struct item *item)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static int64_t busy_until;

    pthread_mutex_lock(&lock);
    busy_until = (busy_until > item->begin ? busy_until : item->begin) + paced(item->bytes * 1000 / bytes_per_us);
    item->due = busy_until + paced(disk_ns);
    pthread_mutex_unlock(&lock);
    add(line, item);
}

static void *serve_lun(void *argument)
{
    int node = (intptr_t)argument, peer = accept(listeners[node], NULL, NULL);

    setsockopt(peer, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    serve_initiator(peer, new_line(node), image, is_volatile);
    fprintf(stderr, "node %d has lost the LUN\n", node);
    return NULL;
}

/* -- the switch */

/* Only packets of TCP and UDP with a payload get a kind. */
static void describe(struct item *item)
{
    const unsigned char *ip = item->data + ETHERNET_HEADER;

    if (item->length < ETHERNET_HEADER + 28 || item->data[12] != 8 || item->data[13] != 0)
        return;
    int header = (ip[0] & 15) * 4, total = ip[2] << 8 | ip[3], protocol = ip[9];
    item->bytes = total - header - (protocol == IPPROTO_TCP ? (ip[header + 12] >> 4) * 4 : 8);
    if (item->bytes > 0)
        item->kind = protocol == IPPROTO_TCP ? 'T' : protocol == IPPROTO_UDP ? 'D' : 0;
}

/* The last byte of a hardware address is the number of the node. */
static void *switch_frames(void *argument)
{
    int node = (intptr_t)argument;
    struct line *line = new_line(node);
    unsigned char frame[FRAME_MAX];
    ssize_t length;

    while ((length = recv(wires[node], frame, sizeof frame, 0)) > 0)
        for (int other = 1; other <= nodes; other++)
            if (other != node && (frame[0] & 1 || frame[5] == other)) {
                struct item *item = new_item(wires[other], length);

                item->flags = MSG_DONTWAIT; /* A dead node must not block the line. */
                item->due = item->begin + paced(one_way_ns);
                memcpy(item->data, frame, length);
                describe(item);
                add(line, item);
            }
    return NULL;
}

int main(int count, char **words)
{
    nodes = (count - FIRST_WIRE) / 2;
    if (nodes < 1 || nodes > NODES_MAX || (image = open(words[1], O_RDWR)) < 0 ||
        (trace = open(words[2], O_WRONLY | O_APPEND)) < 0)
        return fputs("fabric: wrong arguments\n", stderr), 2;
    page = map_pace();
    disk_ns = atol(words[3]);
    one_way_ns = atol(words[4]);
    bytes_per_us = atol(words[5]);
    is_volatile = atoi(words[6]);
    for (int node = 1; node <= nodes; node++) {
        wires[node] = atoi(words[FIRST_WIRE + 2 * node - 2]);
        listeners[node] = atoi(words[FIRST_WIRE + 2 * node - 1]);
    }
    for (intptr_t node = 1; node <= nodes; node++) {
        start(serve_lun, (void *)node);
        start(switch_frames, (void *)node);
    }
    pause();
}
