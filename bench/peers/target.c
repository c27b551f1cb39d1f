/* The least iSCSI target (RFC 7143) that Linux accepts as a disk. NBD would be simpler, but in Linux 6.1 it cannot ask
 * the array for a zeroing.
 *
 * The login lets a whole transfer fit into one PDU. So each command arrives with its data, and gets one answer. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "fabric.h"

enum { HEADER = 48, SECTOR = 512, TRANSFER_MAX = 4 << 20, WINDOW = 256 };
enum { COMMAND = 0x01, LOGIN = 0x03, RESPONSE = 0x21, LOGIN_RESPONSE = 0x23, DATA_IN = 0x25 };
enum { FINAL = 0x80, IMMEDIATE = 0x40, UNDERFLOW = 0x02, HAS_STATUS = 0x01, FULL_FEATURE_PHASE = 0x03 };
enum {
    TEST_UNIT_READY = 0x00, INQUIRY = 0x12, MODE_SENSE = 0x1a, READ_CAPACITY = 0x25, READ = 0x28, WRITE = 0x2a,
    SYNCHRONIZE_CACHE = 0x35, WRITE_SAME = 0x41, REPORT_LUNS = 0xa0,
};
enum { FUA = 0x08, HAS_FUA = 0x10, CACHING_PAGE = 0x08, HAS_WRITE_CACHE = 0x04 };
enum { CHECK_CONDITION = 0x02, MEDIUM_ERROR = 0x03, ILLEGAL_REQUEST = 0x05, INVALID_OPCODE = 0x20 };

static const char KEYS[] = "TargetPortalGroupTag=1\0HeaderDigest=None\0DataDigest=None\0ImmediateData=Yes\0InitialR2T=Yes\0"
                           "FirstBurstLength=4194304\0MaxBurstLength=4194304\0MaxRecvDataSegmentLength=4194304";
static const char IDENTITY[36] = "\0\0\5\2\37\0\0\2" "corral  " "fabric          " "1   "; /* a disk of SPC-3 with a queue */

struct session {
    int peer, image, is_volatile;
    uint32_t status_number, next_command;
    unsigned char request[HEADER], data[TRANSFER_MAX];
};

static uint32_t get(const unsigned char *field, int size)
{
    return size ? get(field, size - 1) << 8 | field[size - 1] : 0;
}

static void put(unsigned char *field, int size, uint32_t value)
{
    for (; size--; value >>= 8)
        field[size] = value;
}

static size_t padded(size_t length)
{
    return (length + 3) & ~3;
}

/* Returns the answer to the current request. The caller fills in its `length` bytes of data. */
static struct item *new_pdu(struct session *session, int opcode, int flags, size_t length)
{
    struct item *item = new_item(session->peer, HEADER + padded(length));
    unsigned char *header = memset(item->data, 0, HEADER);

    header[0] = opcode;
    header[1] = flags;
    put(header + 5, 3, length);
    memcpy(header + 16, session->request + 16, 4); /* the tag of the task */
    put(header + 24, 4, session->status_number);
    put(header + 28, 4, session->next_command);
    put(header + 32, 4, session->next_command + WINDOW);
    return item;
}

static struct item *log_in(struct session *session)
{
    int stage = session->request[1] & 0x0c;
    struct item *item = new_pdu(session, LOGIN_RESPONSE, FINAL | stage | FULL_FEATURE_PHASE, sizeof KEYS);

    memcpy(item->data + 8, session->request + 8, 6); /* the initiator's name for the session */
    put(item->data + 14, 2, 1);                      /* and ours */
    memcpy(item->data + HEADER, KEYS, sizeof KEYS);
    return item;
}

static struct item *fail(struct session *session, int key, int code)
{
    const unsigned char sense[20] = {0, 18, 0x70, [4] = key, [9] = 10, [14] = code};
    struct item *item = new_pdu(session, RESPONSE, FINAL, sizeof sense);

    item->data[3] = CHECK_CONDITION;
    memcpy(item->data + HEADER, sense, sizeof sense);
    return item;
}

/* Ends a command with success, and with as much of the data as the initiator has room for. */
static struct item *succeed(struct session *session, const void *data, size_t length)
{
    size_t room = get(session->request + 20, 4), sent = length < room ? length : room;

    if (!sent)
        return new_pdu(session, RESPONSE, FINAL, 0);
    struct item *item = new_pdu(session, DATA_IN, FINAL | HAS_STATUS | (sent < room ? UNDERFLOW : 0), sent);
    put(item->data + 20, 4, UINT32_MAX); /* It needs no acknowledgement. */
    put(item->data + 44, 4, room - sent);
    memcpy(item->data + HEADER, data, sent);
    return item;
}

/* Linux sends WRITE SAME only with zeros. It carries one sector, but it costs as much as a write of the whole range. */
static struct item *transfer(struct session *session, const unsigned char *cdb)
{
    int64_t place = (int64_t)get(cdb + 2, 4) * SECTOR, bytes = (int64_t)get(cdb + 7, 2) * SECTOR;
    struct item *item = NULL;
    char kind;

    if (cdb[0] == READ) {
        kind = 'R';
        if (bytes <= TRANSFER_MAX && pread(session->image, session->data, bytes, place) == bytes)
            item = succeed(session, session->data, bytes);
    } else if (cdb[0] == WRITE) {
        kind = cdb[1] & FUA ? 'U' : 'W';
        if (bytes == get(session->request + 5, 3) && pwrite(session->image, session->data, bytes, place) == bytes)
            item = succeed(session, NULL, 0);
    } else if (cdb[0] == WRITE_SAME) {
        kind = 'Z';
        if (!fallocate(session->image, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, place, bytes))
            item = succeed(session, NULL, 0);
    } else {
        kind = 'F';
        item = succeed(session, NULL, 0);
    }
    if (!item)
        return fail(session, MEDIUM_ERROR, 0);
    item->kind = kind;
    item->place = place;
    item->bytes = bytes;
    return item;
}

static struct item *execute(struct session *session)
{
    const unsigned char *cdb = session->request + 32;
    unsigned char data[24] = {0};

    switch (cdb[0]) {
    case READ:
    case WRITE:
    case WRITE_SAME:
    case SYNCHRONIZE_CACHE:
        return transfer(session, cdb);
    case TEST_UNIT_READY:
        return succeed(session, NULL, 0);
    case INQUIRY:
        if (cdb[1]) /* It has no pages of vital product data. */
            break;
        return succeed(session, IDENTITY, sizeof IDENTITY);
    case REPORT_LUNS:
        put(data, 4, 8);
        return succeed(session, data, 16);
    case READ_CAPACITY:
        put(data, 4, lseek(session->image, 0, SEEK_END) / SECTOR - 1);
        put(data + 4, 4, SECTOR);
        return succeed(session, data, 8);
    case MODE_SENSE: /* Linux sends neither flushes nor FUA to a disk without a write cache. */
        data[0] = sizeof data - 1;
        data[2] = session->is_volatile ? HAS_FUA : 0;
        data[4] = CACHING_PAGE;
        data[5] = sizeof data - 6;
        data[6] = session->is_volatile ? HAS_WRITE_CACHE : 0;
        return succeed(session, data, sizeof data);
    }
    return fail(session, ILLEGAL_REQUEST, INVALID_OPCODE);
}

static int receive(int peer, void *data, size_t length)
{
    return !length || recv(peer, data, length, MSG_WAITALL) == (ssize_t)length;
}

void serve_initiator(int peer, struct line *line, int image, int is_volatile)
{
    struct session *session = calloc(1, sizeof *session);

    session->peer = peer;
    session->image = image;
    session->is_volatile = is_volatile;
    for (; receive(peer, session->request, HEADER); session->status_number++) {
        size_t length = padded(get(session->request + 5, 3));
        int opcode = session->request[0] & 0x3f;

        if ((opcode != LOGIN && opcode != COMMAND) || length > TRANSFER_MAX || !receive(peer, session->data, length))
            break;
        session->next_command = get(session->request + 24, 4) + !(session->request[0] & IMMEDIATE);
        answer(line, opcode == LOGIN ? log_in(session) : execute(session));
    }
    free(session);
}
