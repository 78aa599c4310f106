// The guest of observers.rs. A thread keeps two counters equal between its syscalls.
#include <stdint.h>
#include <unistd.h>

struct node {
    const char *name;
    struct node *next;
    int32_t value;
};

static struct node last = {"last", 0, -7};
struct node first = {"first", &last, 1};
volatile uint64_t left, right;
// A core file then takes many queries.
char large[128 << 20];

int main(void) {
    for (;;) {
        left++, right++;
        usleep(200);
    }
}
