/* An LD_PRELOAD library that simulates power loss for an unmodified program. It intercepts libc file calls and keeps a
 * shadow copy of the durable state of one directory. chaos/power/__init__.py explains how to use it.
 *
 *   POWER_ROOT    the directory: an absolute path without symbolic links. It need not exist yet
 *   POWER_SHADOW  the shadow copy: on the same file system, outside POWER_ROOT, with these subdirectories:
 *       content/<inode>   the durable bytes of a file
 *       dirs/<inode>      the durable entries of a directory, as symbolic links into content/ and dirs/
 *       pins/<inode>      a hard link to the live file, so that its inode number is not reused
 *       dirty/<inode>     the (offset, length) pairs written to a file since one of its syncs failed
 *   POWER_STRIKE  "<n> <pattern>": SIGKILL the process just before the n-th call that matches (fnmatch), for example
 *                 "1 rename *.part -> *.snap". The call is recorded in POWER_SHADOW/struck. Paths omit POWER_ROOT
 *   POWER_SHADOW/fail  "<n> <how> <pattern>": once this file exists, the n-th matching write or sync fails. The file is
 *                 then deleted and the call is recorded in POWER_SHADOW/struck. <how> is one of:
 *       EIO       the call fails and writes nothing
 *       unsynced  the call writes everything but fails with EIO; neither it nor earlier unsynced data becomes durable
 *       short     the call writes half of the data and returns that count
 *       torn      as short, and the next matching write fails with EIO
 *
 * As on Linux, a failed sync marks the file's pages clean: reads return data that is not on disk, and the next sync
 * succeeds without writing it. Only data that is written again and synced, by this or a later process, becomes durable.
 *
 * The model is the harshest that POSIX allows. A file's content and size are durable once fdatasync or fsync returns.
 * An RWF_DSYNC write makes only its own bytes durable. A directory's entries are durable once its sync returns. The
 * data is copied from the live files at that moment. The shadow copy is on disk, so forked children share it and it
 * outlives a killed process. A kill in the middle of a sync leaves part of the new data durable; directories are
 * updated atomically.
 *
 * The shim wraps the calls that CPython makes for `os` functions without dir_fd. Changes made through other calls are
 * still picked up at the next sync, but POWER_STRIKE cannot target them.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#define PATH_BYTES 4096
#define TEXT_BYTES (2 * PATH_BYTES + 32)
#define COPY_BYTES (1 << 18)
#define EXIT_CODE 99 /* the shim itself failed: the test's results are meaningless */

static char root[PATH_BYTES], parent[PATH_BYTES], shadow[PATH_BYTES / 2], pattern[PATH_BYTES];
static const char *root_name;
static long strike_at; /* 0: never */

static struct {
    pthread_mutex_t lock; /* robust: a forked child may be killed while it holds it */
    long matched;
    pid_t owner;
} *shared; /* shared with forked children */

static void fail(const char *what, const char *path) {
    fprintf(stderr, "power shim: %s %s: %s\n", what, path, strerror(errno));
    _exit(EXIT_CODE);
}

#define REAL(name) ((__typeof__(&name))real(#name))
static void *real(const char *name) {
    void *found = dlsym(RTLD_NEXT, name);
    if (!found) fail("find", name);
    return found;
}

static void lock(void) {
    if (pthread_mutex_lock(&shared->lock) == EOWNERDEAD) pthread_mutex_consistent(&shared->lock);
}

static void unlock(void) {
    int error = errno;
    pthread_mutex_unlock(&shared->lock);
    errno = error;
}

/* Read the settings. A process that was forked from one without them may set them and call this itself, once. */
__attribute__((constructor)) void power_begin(void) {
    const char *where = getenv("POWER_ROOT"), *beside = getenv("POWER_SHADOW"), *strike = getenv("POWER_STRIKE");
    if (!where || !beside) return;
    snprintf(parent, sizeof parent, "%s", where);
    snprintf(shadow, sizeof shadow, "%s", beside);
    char *slash = strrchr(parent, '/');
    if (!slash || slash == parent) fail("POWER_ROOT is no absolute path below a directory:", where);
    *slash = 0;
    root_name = slash + 1;
    if (strike && *strike) {
        char *rest;
        strike_at = strtol(strike, &rest, 10);
        if (strike_at < 1 || *rest != ' ') fail("POWER_STRIKE is not '<n> <pattern>':", strike);
        snprintf(pattern, sizeof pattern, "%s", rest + 1);
    }
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED) fail("map", "a page");
    pthread_mutexattr_t kind;
    pthread_mutexattr_init(&kind);
    pthread_mutexattr_setpshared(&kind, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&kind, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_init(&shared->lock, &kind);
    shared->owner = getpid();
    snprintf(root, sizeof root, "%s", where); /* last: from now on the calls below are watched */
}

/* ------------------------------------------------------------------ scope */
static int below(const char *path) {
    size_t length = strlen(root);
    return length && !strncmp(path, root, length) && (path[length] == '/' || !path[length]);
}

/* Store the path of `fd` in `path`, and return whether it is below the root. */
static int below_fd(int fd, char path[PATH_BYTES]) {
    char link[64];
    int error = errno;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = *root ? readlink(link, path, PATH_BYTES - 1) : 0;
    path[length > 0 ? length : 0] = 0;
    errno = error;
    return below(path);
}

static void strike(const char *call, const char *path, const char *to) {
    char text[TEXT_BYTES];
    size_t cut = strlen(root);
    if (!strike_at) return;
    if (to) snprintf(text, sizeof text, "%s %s -> %s", call, path + cut, below(to) ? to + cut : to);
    else snprintf(text, sizeof text, "%s %s", call, path + cut);
    if (fnmatch(pattern, text, 0) || __atomic_add_fetch(&shared->matched, 1, __ATOMIC_SEQ_CST) != strike_at) return;
    char note[PATH_BYTES];
    snprintf(note, sizeof note, "%s/struck", shadow);
    int fd = open(note, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    if (fd < 0 || write(fd, text, strlen(text)) < 0) fail("write", note);
    kill(shared->owner, SIGKILL);
    kill(getpid(), SIGKILL);
    for (;;) pause();
}

/* --------------------------------------------------------------- failures */
enum failure { NONE, REFUSED, UNSYNCED, SHORT };

static void leave(const char *name, const char *text) {
    char path[PATH_BYTES];
    snprintf(path, sizeof path, "%s/%s", shadow, name);
    int fd = open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (fd < 0 || write(fd, text, strlen(text)) < 0) fail("write", path);
    close(fd);
}

/* Return the failure that POWER_SHADOW/fail requests for this write or sync. */
static enum failure meets(const char *call, const char *path) {
    char order[PATH_BYTES], text[TEXT_BYTES], note[2 * PATH_BYTES], how[16], *rest;
    enum failure found = NONE;
    int error = errno;
    snprintf(order, sizeof order, "%s/fail", shadow);
    int absent = access(order, F_OK);
    errno = error;
    if (absent) return NONE;
    lock();
    int fd = open(order, O_RDONLY | O_CLOEXEC), begins = 0;
    ssize_t length = fd < 0 ? 0 : read(fd, text, sizeof text - 1);
    text[length > 0 ? length : 0] = 0;
    if (fd >= 0) close(fd);
    long at = strtol(text, &rest, 10);
    snprintf(note, sizeof note, "%s %s", call, path + strlen(root));
    if (at > 0 && sscanf(rest, " %15s %n", how, &begins) == 1 && begins && !fnmatch(rest + begins, note, 0)) {
        char next[TEXT_BYTES + 32];
        snprintf(next, sizeof next, "%ld %s %s", at > 1 ? at - 1 : 1, at > 1 ? how : "EIO", rest + begins);
        if (at > 1 || !strcmp(how, "torn")) leave("fail", next);
        else unlink(order);
        if (at == 1) {
            leave("struck", note);
            found = !strcmp(how, "EIO") ? REFUSED : !strcmp(how, "unsynced") ? UNSYNCED : SHORT;
        }
    }
    unlock();
    return found;
}

/* Open the list of writes to `st` since its last failed sync, or return -1 if none failed. `now` starts a new list. */
static int dirty(const struct stat *st, int now) {
    char path[PATH_BYTES];
    int error = errno;
    snprintf(path, sizeof path, "%s/dirty/%lu", shadow, (unsigned long)st->st_ino);
    int fd = open(path, O_RDWR | O_APPEND | O_CLOEXEC | (now ? O_CREAT | O_TRUNC : 0), 0600);
    if (fd < 0 && errno != ENOENT) fail("open", path);
    errno = error;
    return fd;
}

/* Fail a sync of `fd` with EIO, and treat its pages as clean although they are not on disk. */
static int sync_failed(int fd) {
    struct stat st;
    if (fstat(fd, &st)) fail("stat", "a file that fails");
    close(dirty(&st, 1));
    errno = EIO;
    return -1;
}

static void note_write(int fd, off_t from, ssize_t length) {
    off_t range[2] = {from, length};
    struct stat st;
    if (length <= 0 || fstat(fd, &st)) return;
    int notes = dirty(&st, 0);
    if (notes < 0) return;
    if (write(notes, range, sizeof range) != sizeof range) fail("note", "a write");
    close(notes);
}

/* ---------------------------------------------------------- durable files */
/* Open the durable copy of the live file `st`. Return -1 if there is no copy and the file was unlinked, because it can
 * then never become durable. `live` is a path, or a name relative to `at`. */
static int content(const struct stat *st, int at, const char *live, int flags) {
    char path[PATH_BYTES], pin[PATH_BYTES];
    snprintf(path, sizeof path, "%s/content/%lu", shadow, (unsigned long)st->st_ino);
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    if (fd >= 0) return fd;
    snprintf(pin, sizeof pin, "%s/pins/%lu", shadow, (unsigned long)st->st_ino);
    if (linkat(at, live, AT_FDCWD, pin, flags) && errno != EEXIST) {
        if (errno == ENOENT) return -1;
        fail("pin", live);
    }
    fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (fd < 0) fail("create", path);
    return fd;
}

static void copy(int in, int out, off_t from, off_t to) {
    char *buffer = malloc(COPY_BYTES);
    if (!buffer) fail("copy", "a file");
    while (from < to) {
        size_t length = to - from < COPY_BYTES ? (size_t)(to - from) : COPY_BYTES;
        ssize_t got = pread(in, buffer, length, from);
        if (got < 0 || pwrite(out, buffer, (size_t)got, from) != got) fail("copy", "a file");
        if (!got) break; /* another thread truncated the file */
        from += got;
    }
    free(buffer);
}

/* Make bytes `from` to `to` of the live file durable. With `to` = -1, all dirty bytes and the size. */
static void keep(int fd, off_t from, off_t to) {
    char live[64];
    struct stat st;
    snprintf(live, sizeof live, "/proc/self/fd/%d", fd);
    if (fstat(fd, &st)) fail("stat", live);
    if (!S_ISREG(st.st_mode)) return;
    lock();
    int out = content(&st, AT_FDCWD, live, AT_SYMLINK_FOLLOW);
    if (out >= 0) {
        int in = open(live, O_RDONLY | O_CLOEXEC); /* fd may be one that only writes */
        if (in < 0 || fstat(in, &st)) fail("open", live);
        int notes = to < 0 ? dirty(&st, 0) : -1;
        if (notes >= 0) {
            for (off_t range[2]; read(notes, range, sizeof range) == sizeof range;)
                copy(in, out, range[0], range[0] + range[1]);
            if (ftruncate(notes, 0)) fail("cut", "the notes");
            close(notes);
        } else {
            copy(in, out, from, to < 0 ? st.st_size : to);
        }
        if (to < 0 && ftruncate(out, st.st_size)) fail("cut", live);
        close(in);
        close(out);
    }
    unlock();
}

/* ---------------------------------------------------- durable directories */
static void empty(const char *directory) {
    DIR *names = opendir(directory);
    if (!names) return;
    for (struct dirent *one; (one = readdir(names));)
        if (strcmp(one->d_name, ".") && strcmp(one->d_name, "..")) unlinkat(dirfd(names), one->d_name, 0);
    closedir(names);
}

/* Add the live directory entry `name` to the durable directory `next`. */
static void keep_name(int live, const char *name, int next) {
    struct stat st;
    char to[PATH_BYTES], path[PATH_BYTES];
    if (fstatat(live, name, &st, AT_SYMLINK_NOFOLLOW)) fail("stat", name);
    unsigned long inode = (unsigned long)st.st_ino;
    if (S_ISDIR(st.st_mode)) {
        snprintf(path, sizeof path, "%s/dirs/%lu", shadow, inode);
        if (mkdir(path, 0700) && errno != EEXIST) fail("create", path);
        snprintf(to, sizeof to, "../../dirs/%lu", inode);
    } else if (S_ISREG(st.st_mode)) {
        close(content(&st, live, name, 0));
        snprintf(to, sizeof to, "../../content/%lu", inode);
    } else {
        return;
    }
    if (symlinkat(to, next, name)) fail("link", name);
}

/* Make the entries of a live directory durable. In the root's parent, only the root's entry is tracked. */
static void keep_names(int fd, const char *directory) {
    char path[PATH_BYTES], next[PATH_BYTES];
    struct stat st;
    if (fstat(fd, &st)) fail("stat", directory);
    if (!S_ISDIR(st.st_mode)) return;
    lock();
    snprintf(path, sizeof path, "%s/dirs/%lu", shadow, (unsigned long)st.st_ino);
    snprintf(next, sizeof next, "%s/dirs/next", shadow);
    empty(next);
    if (mkdir(next, 0700) && errno != EEXIST) fail("create", next);
    int into = open(next, O_RDONLY | O_DIRECTORY | O_CLOEXEC), from = openat(fd, ".", O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    DIR *names = from < 0 ? NULL : fdopendir(from);
    if (into < 0 || !names) fail("open", directory);
    for (struct dirent *one; (one = readdir(names));) {
        if (!strcmp(one->d_name, ".") || !strcmp(one->d_name, "..")) continue;
        if (strcmp(directory, parent) || !strcmp(one->d_name, root_name)) keep_name(from, one->d_name, into);
    }
    if (mkdir(path, 0700) && errno != EEXIST) fail("create", path);
    if (renameat2(AT_FDCWD, next, AT_FDCWD, path, RENAME_EXCHANGE)) fail("exchange", path);
    closedir(names);
    close(into);
    unlock();
}

/* ----------------------------------------------------------- wrapped calls */
int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    if (!(flags & (O_CREAT | O_TRUNC)) || !below(path)) return REAL(open64)(path, flags, mode);
    strike("create", path, NULL);
    lock();
    int fd = REAL(open64)(path, flags, mode);
    unlock();
    return fd;
}

ssize_t pwrite64(int fd, const void *data, size_t length, off64_t offset) {
    char path[PATH_BYTES];
    if (!below_fd(fd, path)) return REAL(pwrite64)(fd, data, length, offset);
    strike("write", path, NULL);
    enum failure failure = meets("write", path);
    if (failure == REFUSED) {
        errno = EIO;
        return -1;
    }
    ssize_t written = REAL(pwrite64)(fd, data, failure == SHORT ? (length + 1) / 2 : length, offset);
    note_write(fd, offset, written);
    return failure == UNSYNCED ? sync_failed(fd) : written;
}

/* Write only the first half of the buffers, at least one byte. */
static ssize_t write_half(int fd, const struct iovec *buffers, int count, off64_t offset, int flags) {
    struct iovec *half = malloc((size_t)count * sizeof *half);
    size_t total = 0;
    int used = 0;
    for (int i = 0; i < count; i++) total += buffers[i].iov_len;
    if (!half) fail("cut", "a write");
    for (size_t rest = (total + 1) / 2; rest; used++) {
        half[used] = buffers[used];
        if (half[used].iov_len > rest) half[used].iov_len = rest;
        rest -= half[used].iov_len;
    }
    ssize_t written = REAL(pwritev64v2)(fd, half, used, offset, flags);
    free(half);
    return written;
}

ssize_t pwritev64v2(int fd, const struct iovec *buffers, int count, off64_t offset, int flags) {
    char path[PATH_BYTES];
    if (!below_fd(fd, path)) return REAL(pwritev64v2)(fd, buffers, count, offset, flags);
    const char *call = flags & RWF_DSYNC ? "write+sync" : "write";
    strike(call, path, NULL);
    enum failure failure = meets(call, path);
    if (failure == REFUSED) {
        errno = EIO;
        return -1;
    }
    ssize_t written = failure == SHORT ? write_half(fd, buffers, count, offset, flags)
                                       : REAL(pwritev64v2)(fd, buffers, count, offset, flags);
    if (failure == UNSYNCED) return sync_failed(fd);
    if (written > 0 && flags & (RWF_DSYNC | RWF_SYNC)) keep(fd, offset, offset + written);
    else note_write(fd, offset, written);
    return written;
}

int ftruncate64(int fd, off64_t size) {
    char path[PATH_BYTES];
    if (below_fd(fd, path)) strike("truncate", path, NULL);
    return REAL(ftruncate64)(fd, size);
}

int posix_fallocate64(int fd, off64_t offset, off64_t length) {
    char path[PATH_BYTES];
    if (below_fd(fd, path)) strike("preallocate", path, NULL);
    return REAL(posix_fallocate64)(fd, offset, length);
}

int fdatasync(int fd) {
    char path[PATH_BYTES];
    int watched = below_fd(fd, path);
    if (watched) strike("sync", path, NULL);
    if (watched && meets("sync", path) != NONE) return sync_failed(fd);
    int result = REAL(fdatasync)(fd);
    if (watched && !result) keep(fd, 0, -1);
    if (watched && !result) keep_names(fd, path); /* Redis syncs directories this way */
    return result;
}

int fsync(int fd) {
    char path[PATH_BYTES];
    int watched = below_fd(fd, path);
    if (watched) strike("sync", path, NULL);
    if (watched && meets("sync", path) != NONE) return sync_failed(fd);
    int result = REAL(fsync)(fd);
    if (!result && watched) keep(fd, 0, -1);
    if (!result && *root && (watched || !strcmp(path, parent))) keep_names(fd, path);
    return result;
}

int rename(const char *old, const char *new) {
    if (!below(old)) return REAL(rename)(old, new);
    strike("rename", old, new);
    lock();
    int result = REAL(rename)(old, new);
    unlock();
    return result;
}

int unlink(const char *path) {
    if (!below(path)) return REAL(unlink)(path);
    strike("unlink", path, NULL);
    lock();
    int result = REAL(unlink)(path);
    unlock();
    return result;
}

int mkdir(const char *path, mode_t mode) {
    if (!below(path)) return REAL(mkdir)(path, mode);
    strike("mkdir", path, NULL);
    lock();
    int result = REAL(mkdir)(path, mode);
    struct stat st;
    if (!result && !stat(path, &st)) { /* the inode number may be reused from a removed directory */
        char stale[PATH_BYTES];
        snprintf(stale, sizeof stale, "%s/dirs/%lu", shadow, (unsigned long)st.st_ino);
        empty(stale);
    }
    unlock();
    return result;
}
