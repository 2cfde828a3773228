/* Preload this library to make calls on any path that contains "hung-disk" hang while $HANG_WHILE exists. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* <unistd.h> would conflict with the uniform signatures below. */
int access(const char *, int), usleep(unsigned);
long readlink(const char *, char *, size_t);

static void by_path(long path) {
    while (strstr((char *)path, "hung-disk") && access(getenv("HANG_WHILE"), 0) == 0) usleep(200000);
}

static void by_descriptor(long descriptor) {
    char link[64], path[4096] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", (int)descriptor);
    if (readlink(link, path, sizeof path - 1) > 0) by_path((long)path);
}

#define HANG(name, wait) \
    long name(long a, long b, long c, long d) { \
        static long (*original)(long, long, long, long); \
        if (!original) original = dlsym(RTLD_NEXT, #name); \
        wait(a); \
        return original(a, b, c, d); \
    }

HANG(open64, by_path)
HANG(stat64, by_path)
HANG(lstat64, by_path)
HANG(opendir, by_path)
HANG(mkdir, by_path)
HANG(write, by_descriptor)
HANG(pwrite64, by_descriptor)
HANG(fsync, by_descriptor)
HANG(flock, by_descriptor)
