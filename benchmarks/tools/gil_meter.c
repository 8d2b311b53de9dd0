/* A preloaded library that records how much CPU time a Python process spends with the GIL, and in
 * each of its threads. gil_meter.py builds it, reads its records, and describes the method.
 *
 * RECORDS       The directory in which each process keeps a file, named by its process id.
 * PRELOAD       "LD_PRELOAD=" and the paths of this library and of any other.
 * TAKEN, DROPPED  What meter_calibrate() has printed for this interpreter, or 0.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <spawn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { THREADS_MAX = 4096, CORES = 64, CLOCK_ROUNDS = 5, CLOCK_READS = 50 };

/* Only the thread that has the GIL writes to it. Threads beyond the limit share slots. */
static struct record {
    int64_t parent, gil_ns, drops, threads, thread_ns[THREADS_MAX];
} *record;

static int (*real_signal)(pthread_cond_t *);
static int (*real_execve)(const char *, char *const[], char *const[]);
static __typeof__(posix_spawn) *real_spawn;
static char *interpreter; /* an address in it, from which the condition variables are counted */
static int64_t clock_cost_ns;
static __thread int64_t taken_at_ns, dropped_at_ns, *own_ns;
static __thread long last_signalled;

static int64_t thread_time_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static int64_t least_clock_cost_ns(void) {
    int64_t least_ns = INT64_MAX;
    for (int round = 0; round < CLOCK_ROUNDS; round++) {
        int64_t began_ns = thread_time_ns();
        for (int read = 1; read < CLOCK_READS; read++) thread_time_ns();
        int64_t cost_ns = (thread_time_ns() - began_ns) / CLOCK_READS;
        if (cost_ns < least_ns) least_ns = cost_ns;
    }
    return least_ns;
}

static void begin_record(void) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", RECORDS, getpid());
    int fd = open(path, O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0644);
    if (fd < 0 || ftruncate(fd, sizeof *record)) perror(path), abort();
    record = mmap(NULL, sizeof *record, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (record == MAP_FAILED) perror(path), abort();
    close(fd);

    record->parent = getppid();
    own_ns = NULL;
    taken_at_ns = dropped_at_ns = thread_time_ns();
}

__attribute__((constructor)) static void begin(void) {
    real_signal = dlsym(RTLD_NEXT, "pthread_cond_signal");
    real_execve = dlsym(RTLD_NEXT, "execve");
    real_spawn = dlsym(RTLD_NEXT, "posix_spawn");
    interpreter = dlsym(RTLD_DEFAULT, "Py_Initialize");
    if (!interpreter) return;

    clock_cost_ns = least_clock_cost_ns();
    begin_record();
    pthread_atfork(NULL, NULL, begin_record);
}

static void on_drop(void) {
    int64_t now_ns = thread_time_ns();
    if (!own_ns) own_ns = &record->thread_ns[record->threads++ % THREADS_MAX];
    record->drops++;
    record->gil_ns += now_ns - taken_at_ns - clock_cost_ns;
    *own_ns += now_ns - dropped_at_ns - 2 * clock_cost_ns;
    dropped_at_ns = now_ns;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    if (!real_signal) real_signal = dlsym(RTLD_NEXT, "pthread_cond_signal");
    if (record) {
        last_signalled = (intptr_t)condition - (intptr_t)interpreter;
        if (last_signalled == TAKEN) taken_at_ns = thread_time_ns();
        else if (last_signalled == DROPPED) on_drop();
    }
    return real_signal(condition);
}

/* Call this with the GIL. It prints the condition variables that taking and dropping it signal. */
void meter_calibrate(void) {
    void *(*drop)(void) = dlsym(RTLD_DEFAULT, "PyEval_SaveThread");
    void (*take)(void *) = dlsym(RTLD_DEFAULT, "PyEval_RestoreThread");

    void *state = drop();
    long dropped = last_signalled;
    take(state);
    printf("%ld %ld\n", last_signalled, dropped);
}

/* Pools get the size that they would have on a large node. */
int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *cores) {
    CPU_ZERO_S(size, cores);
    for (int core = 0; core < CORES; core++) CPU_SET_S(core, size, cores);
    return 0;
}

/* A child is measured even if its parent gives it a new environment. */
static size_t length(char *const variables[]) {
    size_t count = 0;
    while (variables && variables[count]) count++;
    return count;
}

static char **with_preload(char *const variables[], char **extended) {
    size_t count = length(variables);
    for (size_t index = 0; index < count; index++) extended[index] = variables[index];
    extended[count] = PRELOAD;
    extended[count + 1] = NULL;
    return extended;
}

int execve(const char *path, char *const words[], char *const variables[]) {
    char *extended[length(variables) + 2];
    return real_execve(path, words, with_preload(variables, extended));
}

int posix_spawn(pid_t *pid, const char *path, const posix_spawn_file_actions_t *actions,
                const posix_spawnattr_t *attributes, char *const words[], char *const variables[]) {
    char *extended[length(variables) + 2];
    return real_spawn(pid, path, actions, attributes, words, with_preload(variables, extended));
}
