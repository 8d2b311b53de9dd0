/* Preloaded into the guest's programs, to map their memory in batches instead of page by page.
 *
 * A page fault in User Mode Linux takes several switches between host processes, and faults are
 * most of the time that Python needs to start there. Failures are ignored: they only cost time.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <link.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define PAGE_BYTES 4096
#define ARENA_BYTES (1 << 20) /* the unit in which Python gets memory for small objects */
#define READ_WRITE (PROT_READ | PROT_WRITE)

void *__libc_malloc(size_t);

static void prefault(uintptr_t begin, uintptr_t end, int protection) {
    int former_errno = errno;
    void *first_page = (void *)(begin - begin % PAGE_BYTES);
    size_t length = end - (uintptr_t)first_page;

    madvise(first_page, length, protection & PROT_WRITE ? MADV_POPULATE_WRITE : MADV_POPULATE_READ);
    /* That fills only the guest's page table. A change of protection passes it on to the host. */
    mprotect(first_page, length, protection | (protection & PROT_EXEC ? PROT_WRITE : PROT_EXEC));
    mprotect(first_page, length, protection);
    errno = former_errno;
}

static int prefault_segments(struct dl_phdr_info *object, size_t size, void *unused) {
    for (int index = 0; index < object->dlpi_phnum; index++) {
        const ElfW(Phdr) *segment = &object->dlpi_phdr[index];
        uintptr_t begin = object->dlpi_addr + segment->p_vaddr;
        int protection = PROT_READ | (segment->p_flags & PF_W ? PROT_WRITE : 0)
            | (segment->p_flags & PF_X ? PROT_EXEC : 0);

        if (segment->p_type == PT_LOAD)
            prefault(begin, begin + segment->p_memsz, protection);
    }
    return 0;
}

/* Other programs touch too little of their code to gain from this. */
__attribute__((constructor)) static void prefault_python(void) {
    if (strstr(program_invocation_short_name, "python"))
        dl_iterate_phdr(prefault_segments, NULL);
}

/* Python calls mmap by this name. */
void *mmap64(void *wanted, size_t length, int protection, int flags, int fd, off64_t offset) {
    void *address = mmap(wanted, length, protection, flags, fd, offset);
    int is_arena = length == ARENA_BYTES && protection == READ_WRITE
        && flags == (MAP_PRIVATE | MAP_ANONYMOUS);

    if (is_arena && address != MAP_FAILED)
        prefault((uintptr_t)address, (uintptr_t)address + length, protection);
    return address;
}

void *malloc(size_t size) {
    static uintptr_t heap_end;
    void *block = __libc_malloc(size);
    uintptr_t former_end = heap_end, end = (uintptr_t)sbrk(0);

    heap_end = end;
    if (former_end && former_end < end)
        prefault(former_end, end, READ_WRITE);
    return block;
}
