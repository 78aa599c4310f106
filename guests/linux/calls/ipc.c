/* Futexes, POSIX message queues and System V IPC, without waiting. Source: futex(2), mq_overview(7), sysvipc(7). */

enum { FUTEX_SIZE_32 = 2, SEMAPHORES = 3, MESSAGE_SIZE = 32 };

struct futex_entry { u64 value, address; u32 flags, reserved; };

static u32 futex_words[2];

static i64 futex_address(u32 index) { return OR_BAD(futex_words + index, (i64)futex_words + 1); }

STEP(8)
{
    i64 private = PICK(0, FUTEX_PRIVATE_FLAG), word = futex_address(0), other = futex_address(1), value = below(2);
    i64 bits = OR_BAD(below(7) + 1, 0), operation = FUTEX_OP(OR_BAD(below(5), 7), below(9), below(6), below(9));
    futex_words[0] = below(2);
    switch (below(7)) {
    case 0: CHECK(futex, POINTER(word), FUTEX_WAIT | private, value, short_timeout()); break;
    case 1:
        CHECK(futex, word, FUTEX_WAIT_BITSET | private | some_bits(FUTEX_CLOCK_REALTIME), value, short_timeout(), 0,
              bits);
        break;
    case 2: CHECK(futex, POINTER(word), OR_BAD(FUTEX_WAKE, 99, FUTEX_WAKE | FUTEX_CLOCK_REALTIME) | private, 1); break;
    case 3: CHECK(futex, word, FUTEX_WAKE_BITSET | private, 1, 0, 0, bits); break;
    case 4: CHECK(futex, word, PICK(FUTEX_REQUEUE, FUTEX_CMP_REQUEUE) | private, OR_BAD(1, -1), 1, other, value); break;
    case 5: CHECK(futex, word, FUTEX_WAKE_OP | private, 1, 1, POINTER(other), operation); break;
    default:
        futex_words[0] = PICK(0, RAW(gettid));
        CHECK(futex, word, PICK(FUTEX_LOCK_PI, FUTEX_TRYLOCK_PI, FUTEX_UNLOCK_PI) | private, 0, 0);
        SEE(futex_words[0] == 0);
    }
    SEE(futex_words[1]);
}

STEP(2)
{
    NEEDS(LINUX_6_1);
    struct futex_entry entry = { futex_words[1] + below(2), futex_address(1), OR_BAD(FUTEX_SIZE_32, 0, BAD_FLAG),
                                 OR_BAD(0, 1) };
    CHECK(futex_waitv, POINTER(&entry), OR_BAD(1, 0, 129), OR_BAD(0, 1), short_timeout(), OR_BAD(CLOCK_MONOTONIC, 99));
}

/* Random, because all processes of the host share these names. */
static char queue_name[] = "pollux-calls-................";
static int ipc_key;

static void choose_ipc_names(void)
{
    u8 random[16];
    MUST(getrandom, random, sizeof random, 0);
    for (u32 i = 0; i < sizeof random; i++)
        queue_name[sizeof queue_name - 2 - i] = 'a' + random[i] % 26;
    ipc_key = hash(random, sizeof random) | 1;
}

static void remove_waited_objects(void)
{
    RAW(msgctl, shared->waited_message_queue - 1, IPC_RMID, 0);
    RAW(semctl, shared->waited_semaphores - 1, 0, IPC_RMID);
    shared->waited_message_queue = shared->waited_semaphores = 0;
}

static void remove_ipc_objects(void)
{
    remove_waited_objects();
    RAW(mq_unlink, queue_name);
    RAW(msgctl, RAW(msgget, ipc_key, 0), IPC_RMID, 0);
    RAW(semctl, RAW(semget, ipc_key, 0, 0), 0, IPC_RMID);
    RAW(shmctl, RAW(shmget, ipc_key, 0, 0), IPC_RMID, 0);
}

/* Table: a queue's descriptor supports few other calls, so it is not in the pool. */
static i64 queue = -1;

static i64 queue_fd(void) { return OR_BAD(queue, -1, work_directory); }

static i64 some_queue_name(void) { return OR_BAD(queue_name, (i64)"", (i64)"a/b", BAD_ADDRESS); }

STEP(3)
{
    NEEDS(MESSAGE_QUEUES);
    struct mq_attr limits = { .mq_maxmsg = OR_BAD(3, 0, 1 << 20), .mq_msgsize = OR_BAD(MESSAGE_SIZE, -1) };
    i64 flags =
        PICK(O_RDWR, O_RDWR, O_RDWR, O_RDONLY, O_WRONLY) | PICK(O_CREAT, O_CREAT, 0) | some_bits(O_EXCL | O_NONBLOCK);
    i64 fd = CHECK(mq_open, some_queue_name(), flags, 0600, POINTER(&limits));
    if (fd >= 0) {
        RAW(close, queue);
        queue = set_aside(fd);
    }
}

STEP(1) { NEEDS(MESSAGE_QUEUES); CHECK(mq_unlink, some_queue_name()); }

STEP(4)
{
    NEEDS(MESSAGE_QUEUES);
    i64 len = OR_BAD(below(MESSAGE_SIZE) + 1, 0, MESSAGE_SIZE + 1);
    CHECK(mq_timedsend, queue_fd(), POINTER(data(len)), len, OR_BAD(below(3), 1 << 15), short_timeout());
}

STEP(4)
{
    u32 priority = 99;
    NEEDS(MESSAGE_QUEUES);
    see_data(CHECK(mq_timedreceive, queue_fd(), POINTER(buffer), OR_BAD(MESSAGE_SIZE, 1), &priority, short_timeout()));
    SEE(priority);
}

STEP(2)
{
    NEEDS(MESSAGE_QUEUES);
    struct mq_attr new = { .mq_flags = FLAGS(O_NONBLOCK, 1) };
    see_data(CHECK(mq_getsetattr, queue_fd(), POINTER(below(2) ? &new : 0), POINTER(buffer)) ? 0 : 4 * sizeof(long));
}

/* Table: closing another descriptor of the queue does not end a registration. So the step ends it. */
STEP(2)
{
    NEEDS(MESSAGE_QUEUES);
    for (u32 i = 0; i < 2; i++) {
        struct sigevent event = { .sigev_signo = OR_BAD(used_signal(), 65), .sigev_notify = OR_BAD(below(2), 99) };
        CHECK(mq_notify, queue_fd(), POINTER(&event));
        if (below(2))
            CHECK(mq_timedsend, queue, data(1), 1, 0, PAIR(0, 0));
    }
    CHECK(mq_notify, queue, 0);
    see_handled();
}

static i64 ipc_flags(void) { return 0600 | PICK(IPC_CREAT, IPC_CREAT, IPC_CREAT | IPC_EXCL, 0); }

/* Steps use only IDs that this run has created, or -1. */
static void keep_id(i64 *slot, i64 id) { *slot = id < 0 ? *slot : id + 1; }

static i64 id_in(i64 slot) { return OR_BAD(slot - 1, -1); }

STEP(2) { keep_id(&shared->message_queue, CHECK_ERROR(msgget, ipc_key, ipc_flags())); }
STEP(2) { keep_id(&shared->semaphores, CHECK_ERROR(semget, ipc_key, OR_BAD(SEMAPHORES, 0, -1, 1 << 20), ipc_flags())); }
STEP(2) { keep_id(&shared->segment, CHECK_ERROR(shmget, ipc_key, OR_BAD(PICK(100, 2 * PAGE), 0), ipc_flags())); }
STEP(1) { shared->message_queue *= !!CHECK(msgctl, id_in(shared->message_queue), OR_BAD(IPC_RMID, 99), 0); }
STEP(1) { shared->semaphores *= !!CHECK(semctl, id_in(shared->semaphores), 0, OR_BAD(IPC_RMID, 99), 0); }
STEP(1) { shared->segment *= !!CHECK(shmctl, id_in(shared->segment), OR_BAD(IPC_RMID, 99), 0); }

STEP(4)
{
    *(i64 *)data(99) = OR_BAD(below(3) + 1, 0, -1);
    CHECK(msgsnd, id_in(shared->message_queue), POINTER(buffer), OR_BAD(below(60), -1, 1 << 30), IPC_NOWAIT);
}

STEP(4)
{
    i64 flags = IPC_NOWAIT | some_bits(MSG_NOERROR | MSG_EXCEPT);
    i64 len = CHECK(msgrcv, id_in(shared->message_queue), POINTER(buffer), OR_BAD(below(99), -1), below(7) - 3, flags);
    see_data(len < 0 ? len : len + 8);
}

STEP(2)
{
    struct msqid_ds status;
    if (CHECK(msgctl, id_in(shared->message_queue), IPC_STAT, POINTER(&status)))
        return;
    SEE((status.msg_qnum * 10000 + status.__msg_cbytes) * 1000 + status.msg_perm.mode);
    status.msg_perm.mode = 0600 | below(0100);
    CHECK(msgctl, id_in(shared->message_queue), IPC_SET, POINTER(&status));
}

STEP(6)
{
    struct sembuf operations[2];
    i64 is_timed = below(2), id = id_in(shared->semaphores), count = OR_BAD(below(2) + 1, 0, 1 << 20);
    for (u32 i = 0; i < 2; i++)
        operations[i] = (struct sembuf){ OR_BAD(below(SEMAPHORES), SEMAPHORES), OR_BAD(below(4) - 1, 32767),
                                         some_bits(SEM_UNDO) | (is_timed ? some_bits(IPC_NOWAIT) : IPC_NOWAIT) };
    is_timed ? CHECK(semtimedop, id, POINTER(operations), count, short_timeout())
             : CHECK(semop, id, POINTER(operations), count);
}

STEP(3)
{
    i64 command = PICK(GETVAL, SETVAL, GETNCNT, GETZCNT), value = OR_BAD(below(3), -1, 1 << 15);
    CHECK(semctl, id_in(shared->semaphores), OR_BAD(below(SEMAPHORES), SEMAPHORES, -1), command, value);
}

STEP(2)
{
    u16 values[SEMAPHORES] = { below(3), below(3), OR_BAD(0, 1 << 15) };
    CHECK(semctl, id_in(shared->semaphores), 0, PICK(GETALL, SETALL), POINTER(values));
    SEE(hash(values, sizeof values));
}

STEP(3)
{
    struct shmid_ds status;
    i64 flags = some_bits(SHM_RDONLY | SHM_RND | SHM_REMAP), wanted = OR_BAD(PICK(0, 2 * REGION), 2 * REGION + 1);
    i64 address = CHECK_ERROR(shmat, id_in(shared->segment), wanted, flags);
    if (!CHECK(shmctl, id_in(shared->segment), IPC_STAT, POINTER(&status)))
        SEE(status.shm_segsz * 10 + status.shm_nattch);
    if (address < 0)
        return;
    SEE(*(u8 *)address);
    if (!(flags & SHM_RDONLY))
        *(u8 *)address = draw();
    if (CHECK(shmdt, OR_BAD(address, address + 1, address + PAGE)))
        MUST(shmdt, address);
}
