/* Preloaded into the daemons, so that direct writes go through the page cache and only a sync saves them. In the control run,
 * every sync also succeeds and does nothing. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/syscall.h>
#include <unistd.h>

#ifdef NO_SYNC
int fsync(int fd) { (void)fd; return 0; }

int fdatasync(int fd) { (void)fd; return 0; }
#endif

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) & ~O_DIRECT);
    return syscall(SYS_pwrite64, fd, bytes, count, offset);
}
