/* A TCP server that responds to each line with the total number of lines so far. It serves one connection at a
 * time.
 * Usage: counter PORT [ROUNDS [FILE]]
 * A client that counts too detects any response that is lost, repeated or contradicted. Before each response the
 * server computes for ROUNDS iterations without a syscall. With FILE, it continues from the number in that file,
 * and responds only after the new number is durable. */
#include "linux.h"

enum { READ = 0, WRITE = 1, CLOSE = 3, OPENAT = 257, PREAD = 17, PWRITE = 18, FDATASYNC = 75,
       SOCKET = 41, ACCEPT = 43, BIND = 49, LISTEN = 50, EXIT = 60 };

static u64 count, rounds;
static i64 file = -1;

/* Responds to the lines in `bytes`. */
static void answer(i64 client, const u8 *bytes, i64 len)
{
    for (i64 i = 0; i < len; i++) {
        if (bytes[i] != '\n')
            continue;
        for (volatile u64 round = 0; round < rounds; round++)
            ;
        u8 digits[24];
        u64 at = sizeof digits, left = ++count;
        if (file >= 0 && (call(PWRITE, file, (i64)&count, sizeof count, 0, 0, 0) != sizeof count ||
                          call(FDATASYNC, file, 0, 0, 0, 0, 0)))
            call(EXIT, 2, 0, 0, 0, 0, 0);
        digits[--at] = '\n';
        do {
            digits[--at] = (u8)('0' + left % 10);
            left /= 10;
        } while (left);
        call(WRITE, client, (i64)(digits + at), (i64)(sizeof digits - at), 0, 0, 0);
    }
}

static u64 number(const u64 *stack, u64 argument)
{
    u64 value = 0;
    for (const u8 *digit = (const u8 *)stack[1 + argument]; stack[0] > argument && *digit; digit++)
        value = value * 10 + (*digit - '0');
    return value;
}

void begin(const u64 *stack)
{
    u64 port = number(stack, 1);
    rounds = number(stack, 2);
    if (stack[0] > 3) {
        file = call(OPENAT, -100, (i64)stack[4], 0102, 0600, 0, 0);
        call(PREAD, file, (i64)&count, sizeof count, 0, 0, 0);
    }
    const u8 address[16] = { 2, 0, (u8)(port >> 8), (u8)port };
    i64 listener = call(SOCKET, 2, 1, 0, 0, 0, 0);
    if (call(BIND, listener, (i64)address, sizeof address, 0, 0, 0) || call(LISTEN, listener, 8, 0, 0, 0, 0))
        call(EXIT, 1, 0, 0, 0, 0, 0);
    for (;;) {
        i64 client = call(ACCEPT, listener, 0, 0, 0, 0, 0), len;
        u8 bytes[512];
        while ((len = call(READ, client, (i64)bytes, sizeof bytes, 0, 0, 0)) > 0)
            answer(client, bytes, len);
        call(CLOSE, client, 0, 0, 0, 0, 0);
    }
}
