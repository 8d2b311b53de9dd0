/* slowdisk IMAGE MOUNT_POINT
 *
 * A model of one disk, for a loop device; slow_disk.py describes it. It serves IMAGE as
 * MOUNT_POINT/disk, one request at a time, and runs until it is unmounted.
 *
 * MOUNT_POINT/model takes "BYTES_PER_S SEEK_S". A rate of 0, as at the start, turns the model off.
 * Reading it gives what the model has counted so far, as JSON.
 *
 * Build: cc -O2 -o slowdisk slowdisk.c $(pkg-config --cflags --libs fuse3)   (Debian: libfuse3-dev)
 */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 31
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* A request within this distance of the last one's end needs no seek: about one track. */
#define NEAR_BYTES (1 << 20)
/* After waking up late, the disk makes up for this much time. */
#define CATCH_UP_S 0.02

static int image;
static double bytes_per_s, seek_s;
static double busy_s, idle_at_s;
static long head, seeks;
static long read_head, read_seeks, read_bytes; /* as if there were no writes */

static int is_disk(const char *path) { return !strcmp(path, "/disk"); }
static int or_errno(ssize_t result) { return result < 0 ? -errno : result; }

static void work_for(double duration_s) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    double now_s = time.tv_sec + time.tv_nsec / 1e9;

    if (idle_at_s < now_s - CATCH_UP_S) idle_at_s = now_s - CATCH_UP_S;
    idle_at_s += duration_s;
    busy_s += duration_s;
    if (idle_at_s > now_s) usleep((idle_at_s - now_s) * 1e6);
}

static void transfer(off_t offset, size_t size) {
    int must_seek = labs(offset - head) > NEAR_BYTES;
    seeks += must_seek;
    head = offset + size;
    work_for(size / bytes_per_s + must_seek * seek_s);
}

static int on_getattr(const char *path, struct stat *status, struct fuse_file_info *file) {
    if (is_disk(path)) return or_errno(fstat(image, status));
    status->st_mode = strcmp(path, "/") ? S_IFREG | 0600 : S_IFDIR | 0700;
    return 0;
}

static int on_open(const char *path, struct fuse_file_info *file) {
    file->direct_io = 1; /* or the page cache would hold the image */
    return 0;
}

static int on_read(const char *path, char *data, size_t size, off_t offset,
                   struct fuse_file_info *file) {
    if (!is_disk(path)) {
        const char *format =
            "{\"busy_s\": %f, \"seeks\": %ld, \"read_seeks\": %ld, \"read_bytes\": %ld}\n";
        return offset ? 0 : snprintf(data, size, format, busy_s, seeks, read_seeks, read_bytes);
    }

    if (bytes_per_s) {
        read_seeks += labs(offset - read_head) > NEAR_BYTES;
        read_head = offset + size;
        read_bytes += size;
        transfer(offset, size);
    }
    return or_errno(pread(image, data, size, offset));
}

static int on_write(const char *path, const char *data, size_t size, off_t offset,
                    struct fuse_file_info *file) {
    if (!is_disk(path)) {
        int numbers = sscanf(strndupa(data, size), "%lf %lf", &bytes_per_s, &seek_s);
        return numbers == 2 ? (int)size : -EINVAL;
    }

    if (bytes_per_s) transfer(offset, size);
    return or_errno(pwrite(image, data, size, offset));
}

static int on_fsync(const char *path, int data_only, struct fuse_file_info *file) {
    if (bytes_per_s) work_for(seek_s);
    return 0;
}

int main(int count, char **words) {
    if (count != 3) {
        fputs("usage: slowdisk IMAGE MOUNT_POINT\n", stderr);
        return 2;
    }
    image = open(words[1], O_RDWR | O_CLOEXEC);
    if (image < 0) {
        perror(words[1]);
        return 1;
    }

    struct fuse_operations operations = {
        .getattr = on_getattr, .open = on_open, .read = on_read, .write = on_write,
        .fsync = on_fsync,
    };
    char *arguments[] = {words[0], "-f", "-s", words[2]}; /* in the foreground, in one thread */
    return fuse_main(4, arguments, &operations, NULL);
}
