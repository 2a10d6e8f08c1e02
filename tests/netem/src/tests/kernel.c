// Preloaded to imitate kernel settings that are host-wide, and so cannot be changed for one network namespace.
#include <errno.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

// Debian's default for net.core.wmem_max and rmem_max.
static const int buffer_max = 212992;
// With SMALL_SEND_BUFFER set: a limit that a few datagrams reach.
static const int small_max = 2048;

int setsockopt(int fd, int level, int name, const void *value, socklen_t len) {
  if (level == SOL_SOCKET && (name == SO_SNDBUF || name == SO_RCVBUF) && *(const int *)value > buffer_max)
    value = &buffer_max;
  if (level == SOL_SOCKET && name == SO_SNDBUF && getenv("SMALL_SEND_BUFFER"))
    value = &small_max;
  return syscall(SYS_setsockopt, fd, level, name, value, len);
}

// With NO_IPV6 set: a kernel booted with ipv6.disable=1.
int socket(int domain, int type, int protocol) {
  if (domain == AF_INET6 && getenv("NO_IPV6")) {
    errno = EAFNOSUPPORT;
    return -1;
  }
  return syscall(SYS_socket, domain, type, protocol);
}
