// Preloaded by `scripts/bench --remote`. walpost gives a server on its own machine a small receive buffer, but only if it can
// limit the size of a segment. So it connects as it does to another host when that option fails.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>

int setsockopt(int descriptor, int level, int option, const void *value, socklen_t size) {
  if (level != IPPROTO_TCP || option != TCP_MAXSEG) {
    typeof(setsockopt) *original = dlsym(RTLD_NEXT, "setsockopt");
    return original(descriptor, level, option, value, size);
  }
  errno = ENOPROTOOPT;
  return -1;
}
