// A guest with two CPUs that puts a value into each part of the machine's state, and checks them all in every round.
// After a mismatch it prints the condition and powers off.
//
// The command line selects the rest of a round: "idle" sleeps, "load" also uses the disk, the NIC and the entropy
// device, and "storm" only accesses ports and MMIO. The console echoes; '!' resets, and '#' causes a triple fault.
// '%' makes the next reset a warm one.
typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned u32;
typedef unsigned long u64;

#define AT(type, address) (*(volatile type *)(u64)(address))
#define CHECK(condition) ((condition) ? (void)0 : power_off("FAIL " #condition))
#define COUNT(array) (sizeof(array) / sizeof(*(array)))
// The host reads the completed rounds of each CPU here.
#define ROUNDS(cpu) AT(u64, 0x2000 + 8 * (cpu))
#define KVMCLOCK(cpu) (0x3000 + 64 * (cpu))
#define VIRTIO(slot, offset) AT(u32, 0xd0000000ul + 0x1000 * (slot) + (offset))

enum { DISK, NIC, RNG };
// Interrupt vectors, less 32.
enum { TIMER, SERIAL, ACPI, DEVICE };
enum { APIC_ID = 0x802, APIC_EOI = 0x80b, APIC_ICR = 0x830, NMI = 0x4400 };

extern u8 trampoline[];
void wait_for_interrupt(void), handle_interrupt(void);

static const u64 MSRS[][2] = {
    {0x174, 0x10}, {0x175, 0x1750}, {0x176, 0x1760}, {0x1a0, 0x1801}, {0x200, 0xc0000000}, {0x250, 0x0606060606060606},
    {0x277, 0x0007010600070106}, {0x2ff, 0x806}, {0xc0000081, 1ul << 36}, {0xc0000082, 0x820}, {0xc0000083, 0x830},
    {0xc0000084, 0x200}, {0xc0000102, 0x1020}, {0xc0000103, 7},
};
static const u64 VECTOR[4] = {1, 2, 3, 4};
// The compiler cannot see that the NMI handler runs, and would remove the stores to these.
static volatile char mode;
static volatile u64 buffers, idt[128], cpuid_hashes[2];
static volatile u64 last_tsc[2], last_ns[2];
static u32 interrupts[2], nmis[2];

static void outb(u16 port, u8 value) { asm volatile("outb %0, %1" ::"a"(value), "d"(port)); }
static void outw(u16 port, u16 value) { asm volatile("outw %0, %1" ::"a"(value), "d"(port)); }
static u8 inb(u16 port) { u8 value; asm volatile("inb %1, %0" : "=a"(value) : "d"(port)); return value; }
static u16 inw(u16 port) { u16 value; asm volatile("inw %1, %0" : "=a"(value) : "d"(port)); return value; }
static void wrmsr(u32 msr, u64 value) { asm volatile("wrmsr" ::"c"(msr), "a"(value), "d"(value >> 32) : "memory"); }
static u64 rdmsr(u32 msr) { u64 a, d; asm volatile("rdmsr" : "=a"(a), "=d"(d) : "c"(msr)); return d << 32 | a; }
static u64 rdtsc(void) { u64 a, d; asm volatile("rdtscp" : "=a"(a), "=d"(d)::"rcx", "memory"); return d << 32 | a; }

static void power_off(const char *message) {
    static u8 is_printing;
    while (__sync_lock_test_and_set(&is_printing, 1)) {}
    while (*message) outb(0x3f8, *message++);
    for (;;) outw(0x604, 1 << 13 | 5 << 10);
}

static void handle_exception(void) { power_off("FAIL exception"); }

static u64 hash_cpuid(void) {
    static const u32 leaves[] = {0, 1, 7, 0xd, 0x40000001, 0x80000001};
    u64 hash = 0, a, b, c, d;
    for (u32 i = 0; i < COUNT(leaves); i++) {
        asm volatile("cpuid" : "=a"(a), "=b"(b), "=c"(c), "=d"(d) : "a"(leaves[i]), "c"(0));
        hash = (hash * 31 + (a << 32 | b)) * 31 + (c << 32 | d);
    }
    return hash;
}

static u64 read_kvmclock(u64 clock) {
    for (;;) {
        u32 version = AT(u32, clock);
        int shift = AT(signed char, clock + 28);
        u64 ticks = rdtsc() - AT(u64, clock + 8);
        ticks = shift < 0 ? ticks >> -shift : ticks << shift;
        u64 ns = AT(u64, clock + 16) + (u64)((unsigned __int128)ticks * AT(u32, clock + 24) >> 32);
        if (version % 2 == 0 && version == AT(u32, clock)) return ns;
    }
}

static void check_clocks(u64 cpu) {
    // A task that moves here has seen the other CPU's clocks. They are comparable if KVM calls them stable.
    u64 other = cpu ^ (AT(u8, KVMCLOCK(cpu) + 29) & 1), other_tsc = last_tsc[other], other_ns = last_ns[other];
    u64 tsc = rdtsc(), ns = read_kvmclock(KVMCLOCK(cpu));
    CHECK(tsc >= last_tsc[cpu] && tsc >= other_tsc);
    CHECK(ns >= last_ns[cpu] && ns >= other_ns);
    last_tsc[cpu] = tsc, last_ns[cpu] = ns;
}

static void check_cpu(u64 cpu) {
    u64 vector[4], dr0;
    check_clocks(cpu);
    asm volatile("vmovdqu %%ymm7, %0; mov %%dr0, %1" : "=m"(vector), "=r"(dr0));
    CHECK(vector[0] == VECTOR[0] && vector[3] == VECTOR[3]);
    CHECK(dr0 == 0xd0);
    for (u32 i = 0; i < COUNT(MSRS); i++) CHECK(rdmsr(MSRS[i][0]) == MSRS[i][1]);
    CHECK(rdmsr(0x4b564d01) == (KVMCLOCK(cpu) | 1));
    CHECK(hash_cpuid() == cpuid_hashes[cpu]);
    wrmsr(APIC_ICR, cpu << 32 | NMI);
}

static void check_board(void) {
    CHECK(inb(0x21) == 0xfd && inb(0xa1) == 0xfe);
    outb(0x43, 0xe8);
    CHECK((inb(0x42) & 0x3f) == 0x36);
    CHECK(inb(0x3ff) == 0x5a);
    CHECK(inw(0x602) == 0x100);
    // The CMOS clock's year.
    CHECK(inb(0x71) == 0x27);
    CHECK(VIRTIO(DISK, 0x70) == 15);
}

static void handle_serial(void) {
    while (inb(0x3fd) & 1) {
        u8 byte = inb(0x3f8);
        if (byte == '%') asm volatile("movw $0x1234, 0x472");
        if (byte == '!') outb(0xcf9, 6);
        if (byte == '#') asm volatile("push $0; push $0; lidt (%rsp); ud2");
        outb(0x3f8, byte);
    }
}

static void wait_for(u64 cpu, u32 source) {
    while (!(interrupts[cpu] >> source & 1)) {
        wait_for_interrupt();
        u32 in_service = rdmsr(0x811);
        if (in_service >> SERIAL & 1) handle_serial();
        if (in_service >> ACPI & 1 && inw(0x600) & 0x100) power_off("button");
        for (u32 slot = DISK; slot <= RNG; slot++)
            if (in_service >> (DEVICE + slot) & 1) VIRTIO(slot, 0x64) = 1;
        interrupts[cpu] |= in_service;
        wrmsr(APIC_EOI, 0);
    }
    interrupts[cpu] &= ~(1 << source);
}

// The descriptors. The available ring follows at 0x100, and the used ring in a page that only the device writes.
static u64 queue_address(u32 slot, u32 queue) { return 0x30000 + (2 * slot + queue) * 0x2000; }

static void submit(u32 slot, u32 queue, u64 out, u64 out_len, u64 in, u64 in_len) {
    u64 at = queue_address(slot, queue);
    AT(u64, at) = out, AT(u64, at + 8) = out_len | 1ul << 32 | 1ul << 48;
    AT(u64, at + 16) = in, AT(u64, at + 24) = in_len | 2ul << 32;
    AT(u16, at + 0x102)++;
    VIRTIO(slot, 0x50) = queue;
}

static void complete(u32 slot) {
    u64 at = queue_address(slot, 0);
    do wait_for(0, DEVICE + slot);
    while (AT(u16, at + 0x1002) != AT(u16, at + 0x102));
}

// Each response crosses into a second page, and no CPU writes to either. The pages are reused, because KVM may log a
// page at its first read.
static void use_devices(u64 round) {
    u64 out = buffers, in = buffers + 0x1ffc + round % 2 * 0x6000;
    AT(u64, out) = 1, AT(u64, out + 8) = round % 64, AT(u64, out + 16) = ~round;
    submit(DISK, 0, out, 16 + 512, in, 1), complete(DISK);
    AT(u64, out) = 0;
    submit(DISK, 0, out, 16, in, 512 + 1), complete(DISK);
    CHECK(AT(u64, in) == ~round);
    submit(NIC, 0, 0, 0, in + 0x2000, 100), submit(NIC, 1, out, 100, 0, 0), complete(NIC);
    CHECK(AT(u64, in + 0x2010) == ~round);
    submit(RNG, 0, 0, 0, in + 0x4000, 16), complete(RNG);
    CHECK(AT(u8, in + 0x400f) == (u8)round);
}

static void storm(u64 cpu, u64 round) {
    if (cpu == 0) outb(0x3f8, 'a' + round % 26);
    VIRTIO(cpu, 0x14) = round % 3;
    CHECK((VIRTIO(cpu, 0x10) == 1) == (round % 3 == 1));
}

// The main loop is the NMI handler, so that a CPU always has NMIs blocked, and one pending.
static void handle_nmi(void) {
    u64 cpu = rdmsr(APIC_ID);
    CHECK(nmis[cpu]++ == 0);
    for (u64 round = 0;; ROUNDS(cpu) = ++round) {
        CHECK(ROUNDS(cpu) == round);
        if (mode == 's') { storm(cpu, round); continue; }
        check_cpu(cpu);
        if (cpu == 0) check_board();
        if (cpu == 0 && mode == 'l') use_devices(round);
        wrmsr(0x6e0, rdtsc() + 30000000);
        wait_for(cpu, TIMER);
    }
}

void start_cpu(void) {
    struct __attribute__((packed)) { u16 limit; volatile void *base; } pointer = {sizeof idt - 1, idt};
    asm volatile("lidt %0; mov %1, %%cr4; mov %2, %%dr0" ::"m"(pointer), "r"(0x40220ul), "r"(0xd0ul));
    asm volatile("xsetbv; vmovdqu %0, %%ymm7" ::"m"(VECTOR), "a"(7), "c"(0), "d"(0));
    // Enable the x2APIC, with its timer in deadline mode.
    wrmsr(0x1b, rdmsr(0x1b) | 0xc00), wrmsr(0x80f, 0x13f), wrmsr(0x832, 2 << 17 | (32 + TIMER));
    u64 cpu = rdmsr(APIC_ID);
    for (u32 i = 0; i < COUNT(MSRS); i++) wrmsr(MSRS[i][0], MSRS[i][1]);
    wrmsr(0x4b564d01, KVMCLOCK(cpu) | 1);
    cpuid_hashes[cpu] = hash_cpuid();
    // INIT and SIPI.
    if (cpu == 0) wrmsr(APIC_ICR, 1ul << 32 | 0x4500), wrmsr(APIC_ICR, 1ul << 32 | 0x4601);
    wrmsr(APIC_ICR, cpu << 32 | NMI);
    for (;;) {}
}

static void route(u32 line, u32 source, u32 is_level) {
    AT(u32, 0xfec00000) = 0x10 + 2 * line, AT(u32, 0xfec00010) = is_level << 15 | (32 + source);
}

void start_first_cpu(u64 params) {
    mode = AT(char, AT(u32, params + 0x228));
    // The buffers are in the last region of the memory map. Map the 2 MiB at 4 GiB for that.
    buffers = AT(u64, params + 0x2d0 + 20 * (AT(u8, params + 0x1e8) - 1));
    AT(u64, 0x4000) = 1ul << 32 | 0x83, AT(u64, 0xa020) = 0x4003;
    for (u32 i = 0; i < 128; i++) AT(u8, 0x1000 + i) = trampoline[i];
    for (u32 i = 0; i < COUNT(idt) / 2; i++) {
        u64 handler = (u64)(i == 2 ? handle_nmi : i < 32 ? handle_exception : handle_interrupt);
        idt[2 * i] = (handler & 0xffff) | 0x10 << 16 | 0x8eul << 40 | handler >> 16 << 48;
    }
    // The PICs, channel 2 of the PIT, the serial port, the power button and the CMOS index.
    outb(0x21, 0xfd), outb(0xa1, 0xfe), outb(0x43, 0xb6), outb(0x3ff, 0x5a), outb(0x3f9, 1);
    outw(0x602, 0x100), outb(0x70, 9);
    route(4, SERIAL, 0), route(9, ACPI, 1);
    for (u32 slot = DISK; slot <= RNG; slot++) {
        route(16 + slot, DEVICE + slot, 1);
        for (u32 queue = 0; queue <= (slot == NIC); queue++) {
            u64 at = queue_address(slot, queue);
            VIRTIO(slot, 0x30) = queue, VIRTIO(slot, 0x38) = 2;
            VIRTIO(slot, 0x80) = at, VIRTIO(slot, 0x90) = at + 0x100, VIRTIO(slot, 0xa0) = at + 0x1000;
            VIRTIO(slot, 0x44) = 1;
        }
        VIRTIO(slot, 0x70) = 15;
    }
    start_cpu();
}
