/* Lets Python start sooner in a guest. It is preloaded into the programs there.
 *
 * Linux in user mode needs three switches between processes of the host for the first access to each page, even if its
 * own tables have that page. But after a change of protection, it passes a whole range to the host at once. */

#define _GNU_SOURCE
#include <link.h>
#include <malloc.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define PAGE 4096
#define LARGE (256 << 10)
#define TOO_LARGE (20 << 20) /* Each page can be a mapping of the host, and their number is limited. */
#define HEAP (4 << 20)       /* The heap grows in such steps. The imports of each command of corral use more. */

struct arenas {
    void *context;
    void *(*allocate)(void *context, size_t size);
    void (*release)(void *context, void *start, size_t size);
};

__attribute__((weak)) void PyObject_SetArenaAllocator(struct arenas *arenas);

/* It leaves out the pages that the range shares with its neighbours. */
static void map_now(uintptr_t start, uintptr_t end, int protection)
{
    void *first = (void *)((start + PAGE - 1) & -PAGE);
    size_t size = (end - start - PAGE) & -PAGE;

    if (end < start + LARGE || end > start + TOO_LARGE)
        return;
    madvise(first, size, protection & PROT_WRITE ? MADV_POPULATE_WRITE : MADV_POPULATE_READ);
    mprotect(first, size, protection & PROT_EXEC ? protection | PROT_WRITE : protection | PROT_EXEC);
    mprotect(first, size, protection);
}

/* Maps the program or a library, unless an earlier call has done that. The first part of its data is read-only by now. */
static int map_object(struct dl_phdr_info *object, size_t size, void *visited)
{
    static int known;
    const ElfW(Phdr) *part, *end = object->dlpi_phdr + object->dlpi_phnum;
    uintptr_t data = 0;

    if (++*(int *)visited <= known)
        return 0;
    known++;
    for (part = object->dlpi_phdr; part < end; part++)
        if (part->p_type == PT_GNU_RELRO)
            data = part->p_vaddr + part->p_memsz;
    for (part = object->dlpi_phdr; part < end; part++)
        if (part->p_type == PT_LOAD) {
            int more = (part->p_flags & PF_W ? PROT_WRITE : 0) | (part->p_flags & PF_X ? PROT_EXEC : 0);
            uintptr_t start = part->p_flags & PF_W && data > part->p_vaddr ? data : part->p_vaddr;

            map_now(object->dlpi_addr + start, object->dlpi_addr + part->p_vaddr + part->p_memsz, PROT_READ | more);
        }
    return 0;
}

/* Python calls this for each megabyte of its objects. It maps what the heap and the libraries have gained since. */
static void *allocate(void *context, size_t size)
{
    static uintptr_t mapped;
    void *start = malloc(size);
    uintptr_t end = (uintptr_t)sbrk(0);

    map_now(mapped ?: (uintptr_t)start, end, PROT_READ | PROT_WRITE);
    mapped = end;
    dl_iterate_phdr(map_object, &(int){0});
    return start;
}

static void release(void *context, void *start, size_t size)
{
    free(start);
}

/* A program of `python -I -S` is small, and a test measures the memory of some. */
__attribute__((constructor)) static void prepare(int count, char **words)
{
    if (!PyObject_SetArenaAllocator || (count > 2 && !strcmp(words[2], "-S")))
        return;
    PyObject_SetArenaAllocator(&(struct arenas){NULL, allocate, release});
    mallopt(M_MMAP_THRESHOLD, 2 * HEAP);
    mallopt(M_TRIM_THRESHOLD, 2 * HEAP);
    mallopt(M_TOP_PAD, HEAP);
    free(allocate(NULL, LARGE));
}
