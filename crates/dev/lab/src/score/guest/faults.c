// SPDX-License-Identifier: MIT OR Apache-2.0
/* Programs that crash, hang, leak or tamper with other processes, for `pollux-lab score`: `faults NAME [ARGS]`.
 * Built in the guest. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <asm/ptrace.h>
#include <elf.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/ptrace.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static pthread_mutex_t locks[2] = { PTHREAD_MUTEX_INITIALIZER, PTHREAD_MUTEX_INITIALIZER };

static void *crossed(void *first)
{
	long own = (long)first;

	pthread_mutex_lock(&locks[own]);
	sleep(1);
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
	int s = socket(AF_INET, SOCK_STREAM, 0);

	inet_pton(AF_INET, "127.0.0.1", &address.sin_addr);
	return connect(s, (struct sockaddr *)&address, sizeof(address)) ? -1 : s;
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

int main(int count, char **words)
{
	const char *fault = count > 1 ? words[1] : "";
	int number = count > 2 ? atoi(words[2]) : 0;

	if (!strcmp(fault, "crash"))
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
			while (sleep(4), read(client, request, sizeof(request)) > 0)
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
		fill(number), pause();
	} else if (!strcmp(fault, "refill")) {
		for (;;)
			munmap(fill(number), (size_t)number << 20);
	}
	else if (!strcmp(fault, "grow"))
		for (;;) {
			char *more = malloc(number << 20);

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
