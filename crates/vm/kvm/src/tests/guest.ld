/* A flat bzImage: two setup sectors, and then the code, which is loaded at 16 MiB. */
OUTPUT_FORMAT(binary)
SECTIONS {
    . = 0x1000000 - 0x400;
    .image : { *(.head) *(.text*) *(.rodata*) *(.data*) *(.bss*) }
    /DISCARD/ : { *(*) }
}
