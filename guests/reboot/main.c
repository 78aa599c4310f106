/* A guest that reboots forever with a disk request in flight, alternately through the SBI and the test finisher.
 * It counts its boots on the disk, if it has one. It exits with an error if a boot finds state from an earlier one
 * in RAM or in a device. */
#include "../tiny/tiny.h"

enum { PAUSE = 20000 }; /* ticks of 100 ns: 2 ms */
volatile u64 ticks;
u64 counter;
static u8 buffer[2][BLOCK] __attribute__((aligned(16)));
static volatile int step_done;
/* One marker in .bss, and one outside the loaded image. */
static volatile u64 stain;
static volatile u64 *const far_stain = (u64 *)0x80700000;

void trap(u64 cause, u64 pc, u64 value)
{
    (void)pc, (void)value;
    put("reboot: trap ");
    put_number(cause);
    put("\n");
    end(99);
}

void frame_arrived(u8 *frame, u32 len)
{
    (void)frame, (void)len;
}

void secondary(void)
{
    for (;;)
        idle();
}

void idle(void)
{
    __asm__ volatile("wfi" ::: "memory");
}

static void step(int tag, int ok)
{
    (void)tag, (void)ok;
    step_done = 1;
}

static void disk_wait(u32 op, u64 block, u8 *bytes)
{
    step_done = 0;
    disk_begin(op, block, bytes, step, 0);
    while (!step_done)
        disk_poll();
}

/* The first eight bytes of /chosen/rng-seed. */
static u64 seed(const u8 *fdt)
{
    const u8 *bytes = fdt_property(fdt, "rng-seed");
    u64 value = 0;
    for (int i = 0; bytes && i < 8; i++)
        value = value << 8 | bytes[i];
    return value;
}

static void check(int fine, const char *what)
{
    if (fine)
        return;
    put("reboot: an earlier life has left ");
    put(what);
    put("\n");
    end(98);
}

void kmain(u64 hart, const u8 *fdt)
{
    (void)hart;
    check(!stain && !*far_stain, "bytes in RAM");
    stain = *far_stain = 1;
    for (u32 slot = 0; slot < 8; slot++)
        check(*(volatile u32 *)(0x10001070ul + slot * 0x1000) == 0, "a virtio device with a driver");
    volatile u8 *uart = (u8 *)0x10000000;
    check(uart[1] == 0, "the UART's interrupts on");
    uart[1] = 1;
    volatile u32 *plic = (u32 *)0x0c000000;
    check(plic[10] == 0, "priorities in the interrupt controller");
    plic[10] = 7;
    disk_init();
    u64 *lives = (u64 *)buffer[0];
    if (disk_bytes) {
        disk_wait(0, 0, buffer[0]);
        ++*lives;
        disk_wait(1, 0, buffer[0]);
    }
    put("reboot: life ");
    put_number(*lives);
    put(" seed ");
    put_number(seed(fdt));
    put("\n");
    for (u64 begun = now(); now() - begun < PAUSE;)
        ;
    /* This request is still in flight at the reboot. */
    if (disk_bytes)
        disk_begin(1, 1, buffer[1], step, 0);
    if (*lives & 1)
        *(volatile u32 *)0x100000 = 0x7777;
    else
        sbi(0x53525354, 0, 1, 0, 0);
    put("reboot: it did not\n");
    end(97);
}
