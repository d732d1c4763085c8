/* The first process of every pod. It only keeps the pod's namespaces alive. */
#include <signal.h>
#include <unistd.h>

static void quit(int signal_number) { _exit(0); }

int main(void) {
  signal(SIGTERM, quit);
  signal(SIGINT, quit);
  signal(SIGCHLD, SIG_IGN);
  for (;;) pause();
}
