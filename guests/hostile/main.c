/* A guest that attacks its hosts. The kernel command line selects the attack, which runs until the guest is
 * stopped. The guest prints "hostile: ROUNDS" periodically to show progress. */
#include "../tiny/tiny.h"

enum { READ = 0, WRITE = 1, FLUSH = 4, NEXT = 1, DEVICE_WRITES = 2, INDIRECT = 4 };
enum { NET = 1, DISK = 2, ENTROPY = 4 };
enum { HUGE = 8 << 20, PAGE = 4096, HARTS = 8 };

/* Free memory after the program, in a guest of 64 MiB. */
static u8 *const far = (u8 *)0x81000000;
static const u64 FAR_BYTES = 32 << 20;

extern char secondary_start[];
static struct queue queue[2];
static u64 header[2] __attribute__((aligned(16)));
static u8 status[16];

void trap(u64 cause, u64 pc, u64 value)
{
    /* Ignores any trap: masks the interrupt, or skips the instruction. */
    (void)value;
    if (cause >> 63)
        __asm__ volatile("csrw sie, x0");
    else
        __asm__ volatile("csrw sepc, %0" ::"r"(pc + ((*(volatile u16 *)pc & 3) == 3 ? 4 : 2)));
}

static u64 random(u64 *state)
{
    *state ^= *state << 13;
    *state ^= *state >> 7;
    return *state ^= *state << 17;
}

/* Resets the disk while requests are in flight. */
static void disk_and_reset(u32 kind)
{
    struct device disk = find_device(DISK, queue, 1);
    if (!disk.regs)
        return;
    header[0] = kind;
    for (u16 i = 0; i < 5; i++) {
        struct desc *at = &queue[0].desc[3 * i];
        at[0] = (struct desc){ (u64)header, sizeof header, NEXT, (u16)(3 * i + (kind == FLUSH ? 2 : 1)) };
        at[1] = (struct desc){ (u64)far, HUGE, NEXT | (kind == READ ? DEVICE_WRITES : 0), (u16)(3 * i + 2) };
        at[2] = (struct desc){ (u64)status, 1, DEVICE_WRITES, 0 };
        offer(&queue[0], (u16)(3 * i));
    }
    kick(&disk, 0);
}

static void writes(u64 round) { (void)round, disk_and_reset(WRITE); }
static void reads(u64 round) { (void)round, disk_and_reset(READ); }
static void flushes(u64 round) { (void)round, disk_and_reset(FLUSH); }

static void entropy(u64 round)
{
    (void)round;
    struct device rng = find_device(ENTROPY, queue, 1);
    if (!rng.regs)
        return;
    for (u16 i = 0; i < QUEUE; i++) {
        queue[0].desc[i] = (struct desc){ (u64)far, HUGE, DEVICE_WRITES, 0 };
        offer(&queue[0], i);
    }
    kick(&rng, 0);
}

/* Sends broadcast frames, each from a different source address. */
static void frames(u64 round)
{
    static struct device net;
    static u8 frame[12 + 1514];
    if (!net.regs)
        net = find_device(NET, queue, 2);
    if (!net.regs)
        return;
    memset(frame + 12, 0xff, 6);
    frame[18] = 2;
    for (int i = 0; i < 5; i++)
        frame[19 + i] = (u8)(round >> (8 * i));
    for (u16 i = 0; i < QUEUE; i++) {
        queue[1].desc[i] = (struct desc){ (u64)frame, sizeof frame, 0, 0 };
        offer(&queue[1], i);
    }
    kick(&net, 1);
}

/* Offers invalid queues: loops, dangling chains, overflowing lengths and recursive indirect tables. */
static void descriptors(u64 round)
{
    static u64 state = 1;
    struct device device = find_device((u32[]){ NET, DISK, ENTROPY }[round % 3], queue, round % 3 ? 1 : 2);
    if (!device.regs)
        return;
    for (u16 i = 0; i < QUEUE; i++) {
        u64 r = random(&state);
        u64 places[] = { (u64)far, (u64)queue, (u64)header, 0, ~0ul - 8, r, 0x10000000, 0x80000000 };
        u32 lengths[] = { 0, 1, 16, 4096, 1u << 31, ~0u, (u32)r, HUGE };
        queue[0].desc[i] = (struct desc){ places[r % 8], lengths[r >> 8 & 7], (u16)(r >> 16 & 7), (u16)(r >> 24 & 31) };
        header[0] = r >> 40 & 15;
        offer(&queue[0], (u16)(r >> 32 & 31));
    }
    kick(&device, 0);
}

/* Executes and rewrites code in many pages. */
static void code(u64 round)
{
    for (u64 page = 0; page < 256; page++) {
        u32 *at = (u32 *)(far + page * PAGE);
        for (int i = 0; i < 64; i++)
            at[i] = 0x00150513u + ((u32)(round & 7) << 20); /* addi a0, a0, 1 to 8 */
        at[64] = 0x00008067; /* ret */
    }
    __asm__ volatile("fence.i" ::: "memory");
    for (u64 page = 0; page < 256; page++)
        ((u64 (*)(u64))(far + page * PAGE))(round);
}

/* Switches between thousands of address spaces while their page tables change. */
static void spaces(u64 round)
{
    static u64 tables[256][512] __attribute__((aligned(PAGE)));
    u64 *root = tables[round * 2654435761u % 256];
    for (int i = 0; i < 4; i++)
        root[i] = (u64)i << 28 | 0xcf; /* identity-mapped gigapages */
    root[4 + round % 500] = (0x80000000ul >> 12 << 10) | 0xcf;
    __asm__ volatile("csrw satp, %0" ::"r"(8ul << 60 | (round & 0xffff) << 44 | (u64)root >> 12) : "memory");
    *(volatile u64 *)(far + round % 4096 * PAGE) = round;
    if (round % 7 == 0)
        __asm__ volatile("sfence.vma" ::: "memory");
}

static void firmware(u64 round)
{
    sbi(0x54494d45, 0, now() + round % 3, 0, 0);            /* an expired timer */
    sbi(0x735049, 0, 0xff, 0, 0);                           /* interrupts for all harts */
    sbi(0x52464e43, 1, 0xff, 0, PAGE);                      /* their TLBs */
    sbi(0x4442434e, 0, 1 << 20, (u64)far, round);           /* the console, from anywhere */
    sbi(round * 0x9e3779b97f4a7c15ul, round, round, round << 3, round << 40);
}

/* Accesses every register of every device except the test finisher. */
static void registers(u64 round)
{
    static const u64 chips[] = { 0x02000000, 0x0c000000, 0x10000000, 0x10001000, 0x10002000, 0x10003000, 0x101000 };
    static u64 state = 7;
    (void)round;
    for (int i = 0; i < 64; i++) {
        u64 r = random(&state);
        u64 chip = chips[r % 7];
        volatile u32 *at = (u32 *)(chip + (r >> 8 & (chip == 0x0c000000 ? 0x3ffffc : 0xffc)));
        if (r >> 40 & 1)
            *at = (u32)(r >> 3);
        else
            (void)*at;
    }
}

static void console(u64 round)
{
    *(volatile u8 *)0x10000000 = (u8)('a' + round % 26);
}

static void memory(u64 round)
{
    for (u64 at = 0; at < FAR_BYTES; at += PAGE)
        *(volatile u64 *)(far + at) = round * at + round;
}

static const struct attack { const char *name; void (*round)(u64); int on_all_harts; } attacks[] = {
    { "writes", writes, 0 },       { "reads", reads, 0 },         { "flushes", flushes, 0 },
    { "entropy", entropy, 0 },     { "frames", frames, 0 },       { "descriptors", descriptors, 0 },
    { "code", code, 0 },           { "spaces", spaces, 0 },       { "firmware", firmware, 1 },
    { "registers", registers, 1 }, { "console", console, 1 },     { "memory", memory, 0 },
};
static const struct attack *chosen;

void secondary(void)
{
    for (u64 round = 0;; round++)
        chosen->round(round);
}

void kmain(u64 hart, const u8 *fdt)
{
    const char *name = (const char *)fdt_property(fdt, "bootargs");
    for (u64 i = 0; name && i < sizeof attacks / sizeof *attacks; i++)
        if (same(name, attacks[i].name, strlen(attacks[i].name) + 1))
            chosen = &attacks[i];
    if (!chosen) {
        put("hostile: no such attack\n");
        end(2);
    }
    if (chosen->on_all_harts)
        for (u64 other = 0; other < HARTS; other++)
            if (other != hart)
                sbi(0x48534d, 0, other, (u64)secondary_start, 0);
    for (u64 round = 1, next = now();; round++) {
        chosen->round(round);
        if (now() < next)
            continue;
        next = now() + 1000000; /* 100 ms */
        put("hostile: ");
        put_number(round);
        put("\n");
    }
}
