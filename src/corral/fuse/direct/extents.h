/* The extents of one file that the direct threads may use (table.py). All numbers count blocks.
 *
 * Each GiB of the file has a sorted array of its own, so a change moves few entries however many the file has. A lack of
 * memory only removes entries, which is always safe.
 */
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define BLOCK 4096
#define SEGMENT ((uint64_t)1 << 18)
#define SEGMENTS_MAX ((uint64_t)1 << 18)
#define LEAF_MAX 256

/* These are the flags in the upper half of an extent's size, as in gfs/disk/format.py. */
enum { UNWRITTEN = 1, SHARED = 2 };

struct extent {
    uint32_t first; /* This counts from the beginning of the segment. */
    uint32_t count : 31, is_writable : 1;
    uint64_t place;
};

struct segment {
    struct extent *extents;
    size_t count;
};

struct map {
    struct segment *segments;
    size_t count, bytes;
};

/* A leaf of the file's extent tree, with at most LEAF_MAX extents. */
struct leaf {
    const uint64_t *starts, *places, *sizes;
    size_t count;
    int is_writable;
};

/* Returns the index of the first extent that ends behind this block. */
static size_t first_behind(const struct segment *segment, uint32_t block)
{
    size_t low = 0, high = segment->count;

    while (low < high) {
        size_t middle = (low + high) / 2;
        if (segment->extents[middle].first + segment->extents[middle].count > block)
            high = middle;
        else
            low = middle + 1;
    }
    return low;
}

/* Returns the place of the blocks [first, end) on the disk if one extent has them all, and otherwise 0. */
static uint64_t find_place(const struct map *map, uint64_t first, uint64_t end, int writes)
{
    if (first / SEGMENT >= map->count)
        return 0;
    const struct segment *segment = &map->segments[first / SEGMENT];
    uint32_t block = first % SEGMENT;
    size_t index = first_behind(segment, block);
    if (index == segment->count)
        return 0;

    struct extent found = segment->extents[index];
    if (found.first > block || block + (end - first) > found.first + found.count || (writes && !found.is_writable))
        return 0;
    return found.place + (block - found.first);
}

/* Puts the written extents of a leaf into `out`, as far as they lie in [first, end). Returns their number. */
static size_t clip_leaf(const struct leaf *leaf, uint64_t first, uint64_t end, struct extent *out)
{
    size_t count = 0;

    for (size_t index = 0; index < leaf->count; index++) {
        uint64_t start = leaf->starts[index], flags = leaf->sizes[index] >> 32;
        uint64_t low = MAX(first, start), high = MIN(end, start + (uint32_t)leaf->sizes[index]);
        if (low < high && (!flags || flags == SHARED)) {
            uint64_t place = leaf->places[index] + (low - start);
            out[count++] = (struct extent){low % SEGMENT, high - low, leaf->is_writable && !flags, place};
            first = high;
        }
    }
    return count;
}

/* Replaces the entries [low, high) of a segment. */
static void splice_segment(struct segment *segment, size_t low, size_t high, const struct extent *added, size_t count)
{
    size_t total = segment->count - (high - low) + count;
    struct extent *extents = segment->extents;

    if (total > segment->count)
        extents = realloc(extents, total * sizeof *extents);
    if (!extents || !total) {
        free(segment->extents);
        *segment = (struct segment){0};
        return;
    }
    memmove(extents + low + count, extents + high, (segment->count - high) * sizeof *extents);
    memcpy(extents + low, added, count * sizeof *extents);
    *segment = (struct segment){extents, total};
}

static void replace_in_segment(struct segment *segment, uint64_t first, uint64_t end, const struct leaf *leaf)
{
    struct extent added[LEAF_MAX + 2];
    uint32_t from = first % SEGMENT, to = from + (end - first);
    size_t low = first_behind(segment, from), high = first_behind(segment, to), count = 0;

    if (low < segment->count && segment->extents[low].first < from) {
        struct extent head = segment->extents[low];
        head.count = from - head.first;
        added[count++] = head;
    }
    count += clip_leaf(leaf, first, end, added + count);
    if (high < segment->count && segment->extents[high].first < to) {
        struct extent tail = segment->extents[high++];
        uint32_t cut = to - tail.first;
        added[count++] = (struct extent){to, tail.count - cut, tail.is_writable, tail.place + cut};
    }
    splice_segment(segment, low, high, added, count);
}

static void grow_map(struct map *map, size_t count)
{
    struct segment *segments = count > map->count ? realloc(map->segments, count * sizeof *segments) : NULL;

    if (segments) {
        size_t more = (count - map->count) * sizeof *segments;
        memset(segments + map->count, 0, more);
        *map = (struct map){segments, count, map->bytes + more};
    }
}

/* Replaces what a map has of the blocks [first, end) by the extents of a leaf, which may have none. */
static void replace_extents(struct map *map, uint64_t first, uint64_t end, const struct leaf *leaf)
{
    if (leaf->count && end <= SEGMENTS_MAX * SEGMENT)
        grow_map(map, howmany(end, SEGMENT));
    end = MIN(end, map->count * SEGMENT);
    while (first < end) {
        struct segment *segment = &map->segments[first / SEGMENT];
        uint64_t border = MIN(end, first - first % SEGMENT + SEGMENT);
        map->bytes -= segment->count * sizeof(struct extent);
        replace_in_segment(segment, first, border, leaf);
        map->bytes += segment->count * sizeof(struct extent);
        first = border;
    }
}

static void free_map(struct map map)
{
    for (size_t index = 0; index < map.count; index++)
        free(map.segments[index].extents);
    free(map.segments);
}
