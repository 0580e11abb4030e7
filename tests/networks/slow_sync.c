/* slow_sync FILE PROGRAM [ARGUMENTS]: runs a program whose syncs take as many milliseconds as FILE says.
 *
 * While the number is negative, syncs hang. The real disk is never synced, so its other users do not change a result.
 * seccomp passes each sync to a child process, which answers it. Unlike LD_PRELOAD, this also works for programs in Go,
 * such as etcd. It needs Linux 5.19.
 */
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char *path;
static int listener;

static int sync_ms(void) {
    int ms = 0;
    FILE *file = fopen(path, "r");
    if (!file) return 0;
    if (fscanf(file, "%d", &ms) != 1) ms = 0;
    fclose(file);
    return ms;
}

static void *answer(void *response) {
    int ms;
    while ((ms = sync_ms()) < 0) usleep(20000);
    if (ms > 0) usleep(ms * 1000);
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, response);
    free(response);
    return NULL;
}

/* Each sync gets a thread, so that syncs do not wait for each other. */
static void answer_syncs(pid_t program) {
    while (getppid() == program) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) {
            if (errno == EINTR || errno == ENOENT) continue;
            err(1, "receiving a sync");
        }
        struct seccomp_notif_resp *response = calloc(1, sizeof *response);
        response->id = call.id;
        pthread_t thread;
        if (pthread_create(&thread, NULL, answer, response) != 0) errx(1, "cannot start a thread");
        pthread_detach(thread);
    }
}

int main(int count, char **words) {
    if (count < 3) errx(2, "usage: slow_sync FILE PROGRAM [ARGUMENTS]");
    path = words[1];
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};
    /* As with a real disk, a signal that the program handles does not interrupt a sync. */
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) err(1, "seccomp");

    /* The program keeps the id of this process, so that the caller can send signals to it. */
    pid_t program = getpid();
    pid_t child = fork();
    if (child < 0) err(1, "fork");
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        answer_syncs(program);
        return 0;
    }
    execvp(words[2], words + 2);
    err(1, "%s", words[2]);
}
