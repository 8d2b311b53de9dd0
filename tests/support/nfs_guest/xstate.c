/* Preloaded into User Mode Linux itself, so that it boots on a processor with AMX.
 *
 * It saves the extended registers of its processes in a buffer of a fixed size. The host accepts
 * them back only at their full size, which AMX makes larger. No program in the guest uses AMX, so
 * the missing part is zeros.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <stdarg.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/types.h>
#include <sys/uio.h>

static long (*real_ptrace)(enum __ptrace_request, pid_t, void *, void *);
static char padded[1 << 16];

__attribute__((constructor)) static void find_ptrace(void) {
    real_ptrace = dlsym(RTLD_NEXT, "ptrace");
}

long ptrace(enum __ptrace_request request, ...) {
    va_list arguments;
    va_start(arguments, request);
    pid_t pid = va_arg(arguments, pid_t);
    void *address = va_arg(arguments, void *);
    void *data = va_arg(arguments, void *);
    va_end(arguments);

    if (request != PTRACE_SETREGSET || address != (void *)NT_X86_XSTATE)
        return real_ptrace(request, pid, address, data);

    /* The host cuts a longer buffer to the size of its registers. */
    const struct iovec *given = data;
    struct iovec whole = {padded, sizeof padded};
    memcpy(padded, given->iov_base, given->iov_len);
    return real_ptrace(request, pid, address, &whole);
}
