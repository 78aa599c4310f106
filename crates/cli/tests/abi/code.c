// Patching of code: it finds instructions that expose the host, and changes nothing else.
#include "test.h"

// `xor %eax, %eax; cpuid; rdrand %rax; xgetbv; ret`, which would be patched if it were code.
#define LOOKS_LIKE_CODE 0x31, 0xc0, 0x0f, 0xa2, 0x48, 0x0f, 0xc7, 0xf0, 0x0f, 0x01, 0xd0, 0xc3
static unsigned char original[] = {LOOKS_LIKE_CODE};
static const unsigned char constant[] = {[64] = LOOKS_LIKE_CODE, [128] = 0};
// `push %rbx; mov $1, %eax; cpuid; mov %ecx, %eax; pop %rbx; ret`
static const unsigned char get_features[] = {0x53, 0xb8, 1, 0, 0, 0, 0x0f, 0xa2, 0x89, 0xc8, 0x5b, 0xc3};
#define HAS_RDRAND (1 << 30)

asm(".pushsection .text\n.balign 8\nsquares: i = 0\n.rept 60000\n.quad i * i\ni = i + 1\n.endr\n.popsection");
extern const volatile unsigned long squares[];

TEST(table_between_functions_is_unchanged) {
    for (unsigned long i = 0; i < 60000; i++) EQUAL(squares[i], i * i);
}

// Maps this program as executable, as the loader does if it has one segment for code and constants.
TEST(constants_in_an_executable_mapping_are_unchanged) {
    struct stat file;
    int fd = OK(open("/proc/self/exe", O_RDONLY));
    OK(fstat(fd, &file));
    char *plain = OK(mmap(0, file.st_size, PROT_READ, MAP_PRIVATE, fd, 0));
    long offset = (char *)memmem(plain, file.st_size, constant, sizeof constant) - plain + 64;
    char *code = OK(mmap(0, file.st_size, PROT_READ | PROT_EXEC, MAP_PRIVATE, fd, 0));
    EQUAL(memcmp(code + offset, original, sizeof original), 0);
    EQUAL(memcmp(code, plain, file.st_size), 0);
    OK(mprotect(plain, file.st_size, PROT_READ | PROT_EXEC));
    EQUAL(memcmp(plain + offset, original, sizeof original), 0);
}

TEST(executing_a_shared_mapping_leaves_the_file_unchanged) {
    int fd = OK(memfd_create("code", 0));
    unsigned char code[4096] = {0xc3, [64] = LOOKS_LIKE_CODE};
    OK(write(fd, code, sizeof code));
    ((void (*)(void))OK(mmap(0, sizeof code, PROT_READ | PROT_EXEC, MAP_SHARED, fd, 0)))();
    OK(pread(fd, code, sizeof code, 0));
    EQUAL(memcmp(code + 64, original, sizeof original), 0);
}

POLLUX_TEST(code_that_becomes_executable_again_is_examined_again) {
    int protections[][2] = {
        {PROT_WRITE, PROT_EXEC}, {PROT_WRITE, PROT_WRITE | PROT_EXEC}, {PROT_WRITE | PROT_EXEC, PROT_EXEC}};
    for (int i = 0; i < 3; i++) {
        char *code = OK(mmap(0, 8192, protections[i][0], MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
        for (int round = 0; round < 20; round++) {
            char *function = code + round * 32;
            OK(mprotect(code, 8192, protections[i][0]));
            memcpy(function, get_features, sizeof get_features);
            OK(mprotect(code, 8192, protections[i][1]));
            EQUAL(((int (*)(void))function)() & HAS_RDRAND, 0);
            if (round == 10) EQUAL(wait_status(CHILD(EQUAL(((int (*)(void))code)() & HAS_RDRAND, 0))), 0);
        }
    }
}
