// System V IPC, POSIX message queues and futexes.
#include "test.h"
#include <linux/futex.h>
#include <mqueue.h>
#include <sys/msg.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/socket.h>

TEST(semaphore_waiter_sees_a_brief_zero) {
    int id = OK(semget(IPC_PRIVATE, 1, 0600));
    OK(semctl(id, 0, SETVAL, 1));
    pid_t waiter = CHILD(OK(semop(id, &(struct sembuf){0, 0}, 1)));
    while (OK(semctl(id, 0, GETZCNT)) == 0) usleep(1000);
    OK(semop(id, &(struct sembuf){0, -1}, 1)), OK(semop(id, &(struct sembuf){0, 1}, 1));
    EQUAL(wait_status(waiter), 0);
    EQUAL(wait_status(CHILD(become_user(); FAILS(semctl(id, 0, GETVAL), EACCES))), 0);
}

TEST(messages_are_selected_by_type_until_removal) {
    int id = OK(msgget(IPC_PRIVATE, 0600));
    for (long type = 3; type > 1; type--) OK(msgsnd(id, &type, 0, 0));
    long type;
    OK(msgrcv(id, &type, 0, -3, 0));
    EQUAL(type, 2);
    pid_t waiter = CHILD(FAILS(msgrcv(id, &type, 0, 7, 0), EIDRM));
    wait_until_blocked(waiter);
    OK(msgctl(id, IPC_RMID, NULL));
    EQUAL(wait_status(waiter), 0);
}

TEST(removed_segment_lasts_while_attached) {
    int id = OK(shmget(IPC_PRIVATE, 1, 0600));
    void *pages = OK(shmat(id, NULL, 0));
    struct shmid_ds status;
    OK(shmctl(id, IPC_RMID, NULL)), OK(shmctl(id, IPC_STAT, &status));
    ASSERT(status.shm_nattch == 1 && status.shm_perm.mode & SHM_DEST);
    OK(shmdt(pages));
    FAILS(shmctl(id, IPC_STAT, &status), EINVAL);
}

TEST(posix_queue_notifies_and_orders_by_priority) {
    mqd_t queue = OK(mq_open("/queue", O_CREAT | O_RDWR, 0600, &(struct mq_attr){0, 2, 1}));
    OK(mq_unlink("/queue"));
    sigset_t all;
    siginfo_t info;
    char byte;
    sigfillset(&all), sigprocmask(SIG_BLOCK, &all, NULL);
    OK(mq_notify(queue, &(struct sigevent){.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGUSR1}));
    OK(mq_send(queue, "a", 1, 1)), OK(mq_send(queue, "b", 1, 2));
    ASSERT(sigwaitinfo(&all, &info) == SIGUSR1 && info.si_code == SI_MESGQ);
    FAILS(mq_timedsend(queue, "c", 1, 0, &(struct timespec){0}), ETIMEDOUT);
    EQUAL(poll(&(struct pollfd){queue, POLLOUT}, 1, 0), 0);
    ASSERT(mq_receive(queue, &byte, 1, NULL) == 1 && byte == 'b');
}

TEST(sender_waits_although_the_process_that_wanted_a_notification_has_closed_the_queue) {
    struct mq_attr one = {.mq_maxmsg = 1, .mq_msgsize = 1};
    mqd_t queue = OK(mq_open("/stale", O_CREAT | O_RDWR, 0600, &one));
    char cookie[32] = {0};
    struct sigevent event = {.sigev_notify = SIGEV_THREAD, .sigev_value.sival_ptr = cookie};
    event.sigev_signo = OK(socket(AF_NETLINK, SOCK_RAW, 0));
    OK(mq_unlink("/stale")), OK(mq_send(queue, "a", 1, 0));
    OK(syscall(SYS_mq_notify, queue, &event));
    int closed[2];
    OK(pipe(closed));
    pid_t sender = CHILD(OK(read(closed[0], cookie, 1)); struct timespec soon; clock_gettime(CLOCK_REALTIME, &soon);
                         soon.tv_sec += 1; FAILS(mq_timedsend(queue, "b", 1, 0, &soon), ETIMEDOUT));
    OK(mq_close(queue)), OK(write(closed[1], "x", 1));
    EQUAL(wait_status(sender), 0);
}

TEST(futex_waitv_names_the_woken_futex) {
    int *words = OK(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
    struct futex_waitv waiters[] = {{0, (uintptr_t)words, FUTEX_32}, {0, (uintptr_t)(words + 1), FUTEX_32}};
    pid_t waiter = CHILD(EQUAL(syscall(SYS_futex_waitv, waiters, 2, 0, NULL, 0), 1));
    while (OK(syscall(SYS_futex, words + 1, FUTEX_WAKE, 1)) == 0) usleep(1000);
    EQUAL(wait_status(waiter), 0);
}
