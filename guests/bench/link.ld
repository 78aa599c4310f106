/* The kernel's load address on QEMU's virt board. As firmware, the program is entered at the same address. */
OUTPUT_ARCH(riscv)
ENTRY(_start)
PHDRS { all PT_LOAD FLAGS(7); }
SECTIONS {
    . = 0x80200000;
    .text : { *(.text.start) *(.text .text.*) } :all
    .rodata : { *(.rodata .rodata.* .srodata .srodata.*) } :all
    .data : { *(.data .data.* .sdata .sdata.*) } :all
    .bss : { *(.bss .bss.* .sbss .sbss.* COMMON) } :all
    /DISCARD/ : { *(.comment) *(.note*) *(.riscv.attributes) *(.eh_frame*) }
}
