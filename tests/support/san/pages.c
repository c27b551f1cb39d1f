/* Lets Python start sooner in a guest. It is preloaded into the programs of the nodes.
 *
 * Linux in user mode needs three switches between processes of the host for the first access to each page, even if its
 * own tables have that page. But after a change of protection, it passes a whole range to the host at once. */

#define _GNU_SOURCE
#include <link.h>
#include <malloc.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>

#define PAGE 4096
#define LARGE (256 << 10)
#define HEAP (4 << 20) /* The imports of each command of corral use more. */

struct arenas {
    void *context;
    void *(*allocate)(void *context, size_t size);
    void (*release)(void *context, void *start, size_t size);
};

__attribute__((weak)) void PyObject_SetArenaAllocator(struct arenas *arenas);

/* It leaves out the pages that the range shares with its neighbours. */
static void map_now(uintptr_t start, size_t size, int protection)
{
    void *first = (void *)((start + PAGE - 1) & -PAGE);

    size = (size - PAGE) & -PAGE;
    madvise(first, size, protection & PROT_WRITE ? MADV_POPULATE_WRITE : MADV_POPULATE_READ);
    mprotect(first, size, protection & PROT_EXEC ? protection | PROT_WRITE : protection | PROT_EXEC);
    mprotect(first, size, protection);
}

static void *allocate(void *context, size_t size)
{
    void *start = malloc(size);

    if (start && size >= LARGE)
        map_now((uintptr_t)start, size, PROT_READ | PROT_WRITE);
    return start;
}

static void release(void *context, void *start, size_t size)
{
    free(start);
}

/* Only the first object is visited, which is the program. The first page of its data is read-only by now. */
static int map_program(struct dl_phdr_info *object, size_t size, void *context)
{
    for (const ElfW(Phdr) *part = object->dlpi_phdr; part < object->dlpi_phdr + object->dlpi_phnum; part++)
        if (part->p_type == PT_LOAD && part->p_memsz >= LARGE) {
            int more = (part->p_flags & PF_W ? PROT_WRITE : 0) | (part->p_flags & PF_X ? PROT_EXEC : 0);

            map_now(object->dlpi_addr + part->p_vaddr + PAGE, part->p_memsz - PAGE, PROT_READ | more);
        }
    return 1;
}

__attribute__((constructor)) static void prepare(void)
{
    if (!PyObject_SetArenaAllocator)
        return;
    PyObject_SetArenaAllocator(&(struct arenas){NULL, allocate, release});
    dl_iterate_phdr(map_program, NULL);
    mallopt(M_MMAP_THRESHOLD, 2 * HEAP);
    mallopt(M_TRIM_THRESHOLD, 2 * HEAP);
    free(allocate(NULL, HEAP));
}
