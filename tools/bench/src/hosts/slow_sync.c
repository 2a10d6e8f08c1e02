// A preloaded library that adds SYNC_NS nanoseconds to fsync and fdatasync.
#include <errno.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int slowly(long call, int fd) {
    struct timespec left = {SYNC_NS / 1000000000, SYNC_NS % 1000000000};
    // The default slack would add up to 50 us.
    prctl(PR_SET_TIMERSLACK, 1L);
    while (SYNC_NS > 0 && nanosleep(&left, &left) && errno == EINTR) {}
    prctl(PR_SET_TIMERSLACK, 0L);
    return (int)syscall(call, fd);
}

int fsync(int fd) { return slowly(SYS_fsync, fd); }
int fdatasync(int fd) { return slowly(SYS_fdatasync, fd); }
