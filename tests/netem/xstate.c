/* Preloaded into User Mode Linux on processors with AMX. Its buffer for a process's extended registers is too small for
 * these, and the host's kernel refuses to set less than all of them. This pads the buffer with zeros, which is the state of
 * registers that were never used. */

#define _GNU_SOURCE
#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

long ptrace(int request, pid_t pid, void *addr, void *data) {
    /* Static, since the guest's kernel stacks are small. It traces from one thread. */
    static char padded[1 << 16];
    static struct iovec whole;
    if (request == PTRACE_SETREGSET && addr == (void *)NT_X86_XSTATE) {
        const struct iovec *given = data;
        if (!whole.iov_len) {
            /* The kernel cuts the length to its own. */
            whole = (struct iovec){padded, sizeof padded};
            syscall(SYS_ptrace, PTRACE_GETREGSET, pid, addr, &whole);
            memset(padded, 0, sizeof padded);
        }
        memcpy(padded, given->iov_base, given->iov_len);
        data = &whole;
    }
    /* Unlike the C library's function, the system call stores a word that it peeks. */
    if (request >= PTRACE_PEEKTEXT && request <= PTRACE_PEEKUSR) {
        long word;
        return syscall(SYS_ptrace, request, pid, addr, &word) < 0 ? -1 : word;
    }
    return syscall(SYS_ptrace, request, pid, addr, data);
}
