#!/bin/sh
# Runs the tests on QEMU as the reference: `run-qemu.sh [TEST...]`. Prints the number of a failed step.
set -u
cd "$(dirname "$0")"
failed=0
[ $# -gt 0 ] || set -- *.elf
for test in "$@"; do
    name=${test%.elf}
    harts=1
    [ "$name" != harts ] || harts=4
    # QEMU executes misaligned atomics, while Pollux raises the exception that the specification allows.
    expected=0
    [ "$name" != atomics ] || expected=7
    timeout 20 qemu-system-riscv64 -M virt -m 32M -smp $harts -display none -monitor none -serial none -bios "$name.elf"
    status=$?
    if [ $status = $expected ]; then
        echo "$name ok"
    else
        echo "$name FAILED: $status"
        failed=1
    fi
done
exit $failed
