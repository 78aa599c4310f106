# Builds the examples: run `make` in a guest, or `make CC=riscv64-linux-gnu-gcc` on the host.
CC = gcc
CFLAGS = -O2 -Wall -Wextra -fPIC -pthread

all: check watchdog compaction redis-save.so

check watchdog compaction: %: %.c orbit.o
	$(CC) $(CFLAGS) -o $@ $^

redis-save.so: redis-save.c orbit.o
	$(CC) $(CFLAGS) -shared -o $@ $^

orbit.o: orbit.c orbit.h

# Needs a rustc for the guest's architecture.
sum: sum.rs orbit.rs orbit.o
	$(AR) rcs liborbit.a orbit.o
	rustc --edition 2021 -C linker=$(CC) -L . -l static=orbit sum.rs
