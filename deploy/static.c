// Adapts the GNU C Library to a static program. static.sh links this file into the binary.
#include <nss.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/random.h>

// Resolves host names with /etc/hosts and DNS, which are built into glibc since 2.34. Otherwise glibc would load the plugins that
// /etc/nsswitch.conf names. They belong to the C library of the host, and can crash a program that contains another one.
#if !__GLIBC_PREREQ(2, 34)
#error "a static program needs glibc 2.34 or newer to resolve host names"
#endif
__attribute__((constructor)) static void resolve_without_plugins(void) { __nss_configure_lookup("hosts", "files dns"); }

// Replaces dlsym, which finds nothing in a static program. Without getauxval, the crate rustix makes a system call for each
// reading of a clock. Without getrandom, the crate of that name needs /dev/urandom.
void *__wrap_dlsym(void *library, const char *name) {
  (void)library;
  if (strcmp(name, "getauxval") == 0) return getauxval;
  if (strcmp(name, "getrandom") == 0) return getrandom;
  return NULL;
}
