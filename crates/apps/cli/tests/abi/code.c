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

POLLUX_TEST(short_code_is_examined_where_it_is_entered) {
    static char data[4096] __attribute__((aligned(4096))) = "data";
    char *pages[] = {data, OK(mmap(0, 4096, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0))};
    for (int i = 0; i < 2; i++) {
        volatile long *constant = (long *)(pages[i] + 1024);
        memset(pages[i], 0xb8, 7);
        memcpy(pages[i] + 7, get_features, sizeof get_features);
        *constant = 0xc3a20f;
        OK(mprotect(pages[i], 4096, PROT_EXEC));
        EQUAL(((int (*)(void))(pages[i] + 7))() & HAS_RDRAND, 0);
        EQUAL(*constant, 0xc3a20f);
    }
}

// The operand of the `mov` starts a page, and looks like `cpuid`.
asm(".pushsection .text\n.balign 4096\n.skip 4095, 0xcc\nload_constant: .cfi_startproc\nmov $0x9090a20f, %eax\n"
    ".rept 30\nmov %eax, %eax\n.endr\nret\n.cfi_endproc\n.popsection");
unsigned load_constant(void);

TEST(part_of_a_function_is_decoded_from_its_start) {
    OK(mprotect((char *)load_constant + 1, 4096, PROT_READ | PROT_WRITE | PROT_EXEC));
    EQUAL(load_constant(), 0x9090a20f);
}

TEST(an_elf_header_may_point_anywhere) {
    unsigned long header[512] = {0x010102464c457f, [4] = -1, [5] = -1, [7] = -1};
    int fd = OK(memfd_create("elf", 0));
    OK(write(fd, header, sizeof header));
    OK(mmap(0, 4096, PROT_READ, MAP_SHARED, fd, 0));
    OK(mmap(0, 4096, PROT_READ | PROT_EXEC, MAP_PRIVATE, fd, 0));
}
