/* The interface between fabric.c, which delays and records, and target.c, which speaks iSCSI. */

#include <stddef.h>
#include <stdint.h>

/* A frame of the network or an answer of the LUN, on its way to a node. */
struct item {
    struct item *next;
    int64_t begin, due;
    int socket, flags; /* for `send` */
    char kind;         /* as in trace.py; an item with 0 is not recorded */
    int64_t place, bytes;
    size_t length;
    unsigned char data[];
};

struct line;

/* Returns an item that begins now, with room for `length` bytes. */
struct item *new_item(int socket, size_t length);

/* Sends and frees an answer of the LUN, after the time that its request and its `bytes` take. */
void answer(struct line *line, struct item *item);

/* Serves the LUN in the file `image` to one initiator, until its connection ends. */
void serve_initiator(int peer, struct line *line, int image, int is_volatile);
