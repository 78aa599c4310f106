/* Common code of the tests. Entered in M-mode; hart 0 runs the test, and the others sleep. The exit status,
 * through the test finisher, is 0 or the number of the failed step (s11).
 * Every trap to M-mode stores mcause, mtval, mepc and mstatus in s8, s9, s10 and s6, and continues in M-mode at
 * s7. */
    .macro  begin
    .section .text.start, "ax"
    .globl  _start
_start:
    li      s11, 255
    csrr    t0, mhartid
    bnez    t0, park
    la      t0, trap_m
    csrw    mtvec, t0
    li      t0, -1              /* open all memory to all modes */
    csrw    pmpaddr0, t0
    li      t0, 0x1f
    csrw    pmpcfg0, t0
    la      sp, stack_top
    .endm

    .macro  step number
    li      s11, \number
    .endm

    .macro  expect register, value
    li      t6, \value
    bne     \register, t6, fail
    .endm

    /* The instruction must trap for this cause. */
    .macro  traps cause, instruction:vararg
    li      s8, -1
    la      s7, 8f
    \instruction
    j       fail
8:  expect  s8, \cause
    .endm

    /* Enters a mode (0 U, 1 S) at an address. The code returns through a trap. */
    .macro  enter mode, address
    li      t5, 3 << 11
    csrc    mstatus, t5
    li      t5, \mode << 11
    csrs    mstatus, t5
    la      t5, \address
    csrw    mepc, t5
    la      s7, 9f
    mret
9:
    .endm

    .macro  pass
    li      t0, 0x5555
    j       finish
    .align  2
trap_m:
    csrr    s8, mcause
    csrr    s9, mtval
    csrr    s10, mepc
    csrr    s6, mstatus
    csrw    mepc, s7
    li      t5, 3 << 11
    csrs    mstatus, t5
    li      t5, 1 << 7          /* MPIE: come back with interrupts off */
    csrc    mstatus, t5
    mret
fail:
    slli    t0, s11, 16
    li      t1, 0x3333
    or      t0, t0, t1
finish:
    li      t1, 0x100000
    sw      t0, 0(t1)
park:
    wfi
    j       park
    .bss
    .align  4
    .space  4096
stack_top:
    .endm
