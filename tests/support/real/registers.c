/* Lets Linux 6.1 in user mode run on a processor with AMX. It is preloaded into that kernel.
 *
 * That kernel has room for the registers up to AVX-512, but ptrace sets only the whole state of the processor. So the
 * rest is filled with zeros. No program of a guest uses that rest, because it would need a permission of the host. */

#define _GNU_SOURCE
#include <cpuid.h>
#include <dlfcn.h>
#include <elf.h>
#include <linux/ptrace.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>

#define XSAVE_LEAF 13

static long (*real_ptrace)(int request, int pid, void *address, void *data);
static struct iovec whole;

__attribute__((constructor)) static void prepare(void)
{
    unsigned size = 0, unused;

    __get_cpuid_count(XSAVE_LEAF, 0, &unused, &size, &unused, &unused);
    whole = (struct iovec){calloc(1, size), size};
    real_ptrace = dlsym(RTLD_NEXT, "ptrace");
}

long ptrace(int request, int pid, void *address, void *data)
{
    struct iovec *given = data;

    if (request == PTRACE_SETREGSET && (int)(long)address == NT_X86_XSTATE && given->iov_len < whole.iov_len) {
        memcpy(whole.iov_base, given->iov_base, given->iov_len);
        data = &whole;
    }
    return real_ptrace(request, pid, address, data);
}
