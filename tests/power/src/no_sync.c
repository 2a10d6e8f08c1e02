/* Preloaded into the daemons of the control run: every sync succeeds and does nothing. */

int fsync(int fd) { (void)fd; return 0; }

int fdatasync(int fd) { (void)fd; return 0; }
