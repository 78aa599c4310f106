/* One thread overruns an array, and another crashes much later. With an argument, all threads sleep instead. */
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <sys/random.h>
#include <sys/wait.h>
#include <unistd.h>

struct { long slots[4], balance; } account = { .balance = 100 };
long token;
void (*missing)(void);
sem_t done;

void scribble(long *slots, int count) { while (count--) slots[count] = 0xbad; }
/* Lets the other threads block first. A thread that has no rival is not preempted, so the replay executes all of it. */
void settle(void) { for (int round = 0; round < 5; round++) usleep(1000); }
void *worker(void *unused) { settle(), scribble(account.slots, 5), sem_post(&done), pause(); }
void audit(void) { if (account.balance != 101) missing(); }

int main(int count, char **args)
{
	pthread_t thread;

	account.balance++;
	if (!fork())
		settle(), _exit(account.balance = 7);
	wait(NULL);
	pthread_create(&thread, NULL, worker, NULL);
	sem_wait(&done);
	settle(), getrandom(&token, sizeof(token), 0);
	if (count > 1)
		puts("asleep"), fflush(stdout), pause();
	audit();
}
