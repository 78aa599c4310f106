// SPDX-License-Identifier: MIT OR Apache-2.0
/* Programs that crash, hang, leak or tamper with other processes, and harmless ones that resemble them:
 * `faults NAME [ARGS]`. For `pollux-lab score` and the tests of the detectors. It needs glibc. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#ifdef __riscv
#include <asm/ptrace.h>
#endif
#include <elf.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static pthread_mutex_t locks[2] = { PTHREAD_MUTEX_INITIALIZER, PTHREAD_MUTEX_INITIALIZER };

static pthread_rwlock_t rwlocks[2] = { PTHREAD_RWLOCK_INITIALIZER, PTHREAD_RWLOCK_INITIALIZER };
static struct {
	pthread_barrier_t both;
	pthread_mutex_t locks[2];
} *shared;

static void *crossed(void *first)
{
	long own = (long)first;

	pthread_mutex_lock(&locks[own]);
	pthread_barrier_wait(&shared->both);
	pthread_mutex_lock(&locks[1 - own]);
	return NULL;
}

static int listen_at(int port)
{
	struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(port) };
	int one = 1, s = socket(AF_INET, SOCK_STREAM, 0);

	setsockopt(s, SOL_SOCKET, SO_REUSEADDR, &one, sizeof(one));
	return bind(s, (struct sockaddr *)&address, sizeof(address)) || listen(s, 16) ? -1 : s;
}

static int connect_to(int port)
{
	struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(port) };

	inet_pton(AF_INET, "127.0.0.1", &address.sin_addr);
	for (int s;; close(s), sleep(1))
		if (!connect(s = socket(AF_INET, SOCK_STREAM, 0), (struct sockaddr *)&address, sizeof(address)))
			return s;
}

/* Memory that is in use. */
static void *fill(int mib)
{
	const size_t bytes = (size_t)mib << 20;

	return mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
}

static void deadlock(int threads)
{
	pthread_t thread;

	for (long own = 0; own < threads; own++)
		pthread_create(&thread, NULL, crossed, (void *)own);
}

#ifdef __riscv
/* Executes a syscall in another process, at an existing syscall instruction. */
static long call_in(pid_t pid, struct user_regs_struct *saved, uint64_t site, const long *words)
{
	struct user_regs_struct now = *saved;
	struct iovec area = { &now, sizeof(now) };

	now.pc = site;
	now.a7 = words[0], now.a0 = words[1], now.a1 = words[2], now.a2 = words[3];
	now.a3 = words[4], now.a4 = words[5], now.a5 = words[6];
	ptrace(PTRACE_SETREGSET, pid, NT_PRSTATUS, &area);
	/* Step to the syscall's entry, and then to its exit. */
	for (int stop = 0; stop < 2; stop++) {
		ptrace(PTRACE_SYSCALL, pid, 0, 0);
		waitpid(pid, NULL, __WALL);
	}
	ptrace(PTRACE_GETREGSET, pid, NT_PRSTATUS, &area);
	return now.a0;
}

/* Stops a process, and returns the address of a syscall instruction in it, or 0. */
static uint64_t stop(pid_t pid, struct user_regs_struct *saved)
{
	char path[64], line[512];
	uint64_t from = 0, to = 0;
	struct iovec area = { saved, sizeof(*saved) };
	FILE *maps;

	snprintf(path, sizeof(path), "/proc/%d/maps", pid);
	maps = fopen(path, "r");
	while (maps && fgets(line, sizeof(line), maps))
		if (strstr(line, "r-xp") && strstr(line, "libc.so"))
			sscanf(line, "%lx-%lx", &from, &to);
	if (ptrace(PTRACE_ATTACH, pid, 0, 0))
		return 0;
	waitpid(pid, NULL, __WALL);
	ptrace(PTRACE_GETREGSET, pid, NT_PRSTATUS, &area);
	for (uint64_t at = from; at < to; at += 2)
		if ((uint32_t)ptrace(PTRACE_PEEKTEXT, pid, at, 0) == 0x00000073)
			return at;
	return 0;
}

/* Injects an executable mapping into a process. */
static int inject(pid_t pid)
{
	const long words[] = { 222, 0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0 };
	struct user_regs_struct saved;
	struct iovec area = { &saved, sizeof(saved) };
	uint64_t site = stop(pid, &saved);
	long at = site ? call_in(pid, &saved, site, words) : -1;

	ptrace(PTRACE_POKEDATA, pid, at, 0x8082808280828082);
	ptrace(PTRACE_SETREGSET, pid, NT_PRSTATUS, &area);
	ptrace(PTRACE_DETACH, pid, 0, 0);
	printf("at %lx\n", at);
	return at < 0;
}

/* Makes a process call exit, which also works if it ignores signals. */
static int end(pid_t pid)
{
	const long words[] = { 94, 1, 0, 0, 0, 0, 0 };
	struct user_regs_struct saved;
	uint64_t site = stop(pid, &saved);

	return site ? call_in(pid, &saved, site, words) : 1;
}

/* `ret`, and an endless loop of `ppoll` without descriptors. */
static const uint32_t returns[] = { 0x8067 }, sleeps[] = { 0x513, 0x593, 0x613, 0x693, 0x4900893, 0x73, 0xfe9ff06f };
#else
#define inject(pid) 1
#define end(pid) 1
/* `ret`, and an endless loop of `pause`. */
static const uint8_t returns[] = { 0xc3 }, sleeps[] = { 0xb8, 34, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7 };
#endif

static void run_generated(const void *code, size_t bytes)
{
	char *copy = memcpy(fill(1), code, bytes);

	mprotect(copy, bytes, PROT_READ | PROT_EXEC);
	__builtin___clear_cache(copy, copy + bytes);
	((void (*)(void))copy)();
}

static void share_locks(int is_robust)
{
	pthread_barrierattr_t barrier = {};
	pthread_mutexattr_t mutex = {};

	shared = mmap(NULL, sizeof(*shared), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	pthread_barrierattr_setpshared(&barrier, PTHREAD_PROCESS_SHARED);
	pthread_barrier_init(&shared->both, &barrier, 2);
	pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
	pthread_mutexattr_setrobust(&mutex, is_robust);
	pthread_mutex_init(&shared->locks[0], &mutex), pthread_mutex_init(&shared->locks[1], &mutex);
}

/* Each step is a letter and the number of a lock. */
static void *take_locks(void *steps)
{
	static pthread_cond_t never = PTHREAD_COND_INITIALIZER;
	const struct timespec later = { time(NULL) + 3600 };

	for (char *step = steps; *step; step += 2) {
		int lock = step[1] == '1';

		switch (*step) {
		case 'r': pthread_rwlock_rdlock(&rwlocks[lock]); break;
		case 'w': pthread_rwlock_wrlock(&rwlocks[lock]); break;
		case 'm': pthread_mutex_lock(&shared->locks[lock]); break;
		case 't': pthread_mutex_timedlock(&shared->locks[lock], &later); break;
		case 'c': pthread_cond_wait(&never, &shared->locks[lock]); break;
		default: pthread_barrier_wait(&shared->both);
		}
	}
	return pause(), NULL;
}

/* Runs the scenario of two threads or processes that has this name, if there is one. `--` waits for the other. */
static void contend(const char *name)
{
	static const struct {
		char *name, *steps[2];
		int forks;
	} all[] = {
		{ "rwlocks", { "w0--w1", "w1--r0" } },
		{ "readers", { "r0--w1", "r1--w0" } },
		{ "processes", { "m0--m1", "m1--m0" }, 1 },
		{ "robust", { "m0--m1", "m1--m0" }, 1 },
		/* These are harmless. */
		{ "long-hold", { "m0--", "--m0" }, 1 },
		{ "long-read", { "r0--", "--w0" } },
		{ "timed-locks", { "m0--t1", "m1--t0" } },
		{ "idle-pool", { "m0c0", "m0c0" } },
	};
	pthread_t thread;

	for (size_t at = 0; at < sizeof(all) / sizeof(*all); at++) {
		if (strcmp(name, all[at].name))
			continue;
		if (all[at].forks)
			take_locks(all[at].steps[!fork()]);
		for (int own = 0; own < 2; own++)
			pthread_create(&thread, NULL, take_locks, all[at].steps[own]);
		pthread_join(thread, NULL);
	}
}

/* Reads every request, and responds only with `banner` to a new connection. */
static void read_requests(int port, const char *banner)
{
	struct pollfd all[16] = { { listen_at(port), POLLIN } };
	char request[64];

	for (int count = 1; poll(all, count, -1) > 0;) {
		for (int at = 1; at < count; at++)
			if (all[at].revents && read(all[at].fd, request, sizeof(request)) <= 0)
				all[at].fd = -1;
		if (all->revents && count < 16) {
			all[count] = (struct pollfd){ accept(all->fd, NULL, NULL), POLLIN };
			dprintf(all[count++].fd, "%s", banner);
		}
	}
}

/* Runs the server that has this name, if there is one. */
static void serve(const char *name, int port, char **words)
{
	char request[64];

	if (!strcmp(name, "mute-server"))
		read_requests(port, "");
	else if (!strcmp(name, "long-poll"))
		read_requests(port, "ready\r\n");
	else if (!strcmp(name, "stuck-server"))
		recv(accept(listen_at(port), NULL, NULL), request, sizeof(request), 0), pause();
	else if (!strcmp(name, "brief-server"))
		listen_at(port), sleep(2), exit(1);
	else if (!strcmp(name, "prefork"))
		for (listen_at(port);; wait(NULL)) {
			if (!fork())
				sleep(2), exit(0);
		}
	else if (!strcmp(name, "inetd") || !strcmp(name, "connect-back")) {
		int s = *name == 'i' ? accept(listen_at(port), NULL, NULL) : connect_to(port);

		dup2(s, 0), dup2(s, 1), execv(words[3], words + 3);
	}
}

int main(int count, char **words)
{
	const char *fault = count > 1 ? words[1] : "";
	int number = count > 2 ? atoi(words[2]) : 0;

	prctl(PR_SET_NAME, fault);
	share_locks(!strcmp(fault, "robust"));
	contend(fault);
	serve(fault, number, words);
	if (!strcmp(fault, "jit"))
		run_generated(returns, sizeof(returns)), pause();
	else if (!strcmp(fault, "shellcode"))
		run_generated(sleeps, sizeof(sleeps));
	else if (!strcmp(fault, "unlink"))
		unlink(words[0]), pause();
	else if (!strcmp(fault, "crash"))
		*(volatile int *)8 = 1;
	else if (!strcmp(fault, "short"))
		sleep(number);
	else if (!strcmp(fault, "deadlock"))
		deadlock(2), pause();
	else if (!strcmp(fault, "itself"))
		pthread_mutex_lock(&locks[0]), pthread_mutex_lock(&locks[0]);
	else if (!strcmp(fault, "server")) {
		int listening = listen_at(number);

		deadlock(2);
		for (;;) {
			accept(listening, NULL, NULL);
			pthread_mutex_lock(&locks[0]);
		}
	} else if (!strcmp(fault, "deaf-server"))
		listen_at(number), pause();
	else if (!strcmp(fault, "slow-server")) {
		char request[64];

		for (int s = listen_at(number), client;;) {
			client = accept(s, NULL, NULL);
			while (recv(client, request, 1, MSG_PEEK), sleep(4), read(client, request, sizeof(request)) > 0)
				dprintf(client, "well\r\n");
		}
	} else if (!strcmp(fault, "mapped")) {
		int from = open(words[3], O_RDONLY);
		const size_t bytes = lseek(from, 0, SEEK_END);
		char *file = mmap(NULL, bytes, PROT_READ, MAP_SHARED, from, 0);

		if (number)
			listen_at(number);
		madvise(file, bytes, MADV_RANDOM);
		for (volatile char sum = 0;;)
			sum += file[(size_t)rand() * 4096 % bytes];
	} else if (!strcmp(fault, "hold")) {
		memset(fill(number), 1, (size_t)number << 20), pause();
	} else if (!strcmp(fault, "refill")) {
		for (;;)
			munmap(fill(number), (size_t)number << 20);
	}
	else if (!strcmp(fault, "grow"))
		for (;;) {
			volatile char *more = malloc(number << 20);

			for (int at = 0; more && at < number << 20; at += 4096)
				more[at] = at >> 12;
			sleep(1);
		}
	else if (!strcmp(fault, "connect")) {
		for (int at = 0; at < atoi(words[3]); at++)
			if (!fork())
				connect_to(number), pause();
		pause();
	} else if (!strcmp(fault, "ask")) {
		int s = connect_to(number);

		for (;;) {
			dprintf(s, "%s\r\n", words[3]);
			sleep(count > 4 ? atoi(words[4]) : 1000);
		}
	} else if (!strcmp(fault, "inject"))
		return inject(number);
	else if (!strcmp(fault, "end"))
		return end(number);
	else if (!strcmp(fault, "spin"))
		for (;;)
			;
	else if (!strcmp(fault, "root"))
		printf("%d\n", geteuid());
	return 0;
}
