// The test guest's bzImage header, entry points and interrupt handlers.
    .section .head, "ax"
    .org 0x1f1; .byte 1                     // setup_sects
    .org 0x202; .ascii "HdrS"; .word 0x20c  // header, version
    .org 0x22c; .long 0x7fffffff            // initrd_addr_max
    .org 0x236; .word 1; .long 255          // xloadflags, cmdline_size
    .org 0x600
    mov $0x80000, %esp
    mov %rsi, %rdi
    call start_first_cpu

// The second CPU starts in a copy of this code at 0x1000. It uses the loader's GDT and page tables.
    .code16
    .globl trampoline
trampoline:
    lgdtl 0x1000 + gdt_pointer - trampoline
    mov $0x20, %eax; mov %eax, %cr4
    mov $0x9000, %eax; mov %eax, %cr3
    mov $0xc0000080, %ecx; mov $0x100, %eax; xor %edx, %edx; wrmsr
    mov $0x80000031, %eax; mov %eax, %cr0
    ljmpl $0x10, $second_entry
gdt_pointer:
    .word 31; .long 0x500
    .code64
second_entry:
    mov $0x18, %eax; mov %eax, %ss; mov %eax, %ds; mov %eax, %es
    mov $0x70000, %esp
    call start_cpu

// Returns after one interrupt, which is then in service. There is no iret, because that would unblock NMIs.
    .globl wait_for_interrupt, handle_interrupt
wait_for_interrupt:
    sti; hlt; jmp wait_for_interrupt
handle_interrupt:
    mov 24(%rsp), %rsp
    ret
