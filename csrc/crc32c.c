/* The CRC32C of crc32c.h: by table (eight bytes at a time), and by the instructions of x86-64 and ARMv8. */
#include "system.h"

#include "crc32c.h"

/* A CRC is linear, so each table of 256 values follows from its eight powers of two. Table t holds the CRC of a byte
 * followed by t zero bytes; with eight tables, eight bytes are processed at a time. */
#define ENTRY(i, b0, b1, b2, b3, b4, b5, b6, b7)                                                                          \
    (((i) & 1 ? b0 : 0) ^ ((i) & 2 ? b1 : 0) ^ ((i) & 4 ? b2 : 0) ^ ((i) & 8 ? b3 : 0) ^ ((i) & 16 ? b4 : 0) ^            \
     ((i) & 32 ? b5 : 0) ^ ((i) & 64 ? b6 : 0) ^ ((i) & 128 ? b7 : 0))
#define FOUR(i, ...) ENTRY(i, __VA_ARGS__), ENTRY(i + 1, __VA_ARGS__), ENTRY(i + 2, __VA_ARGS__), ENTRY(i + 3, __VA_ARGS__)
#define SIXTEEN(i, ...) FOUR(i, __VA_ARGS__), FOUR(i + 4, __VA_ARGS__), FOUR(i + 8, __VA_ARGS__), FOUR(i + 12, __VA_ARGS__)
#define SIXTY_FOUR(i, ...)                                                                                                \
    SIXTEEN(i, __VA_ARGS__), SIXTEEN(i + 16, __VA_ARGS__), SIXTEEN(i + 32, __VA_ARGS__), SIXTEEN(i + 48, __VA_ARGS__)
#define TABLE(...)                                                                                                        \
    { SIXTY_FOUR(0, __VA_ARGS__), SIXTY_FOUR(64, __VA_ARGS__), SIXTY_FOUR(128, __VA_ARGS__), SIXTY_FOUR(192, __VA_ARGS__) }

static const uint32_t tables[8][256] = {
    TABLE(0xf26b8303u, 0xe13b70f7u, 0xc79a971fu, 0x8ad958cfu, 0x105ec76fu, 0x20bd8edeu, 0x417b1dbcu, 0x82f63b78u),
    TABLE(0x13a29877u, 0x274530eeu, 0x4e8a61dcu, 0x9d14c3b8u, 0x3fc5f181u, 0x7f8be302u, 0xff17c604u, 0xfbc3faf9u),
    TABLE(0xa541927eu, 0x4f6f520du, 0x9edea41au, 0x38513ec5u, 0x70a27d8au, 0xe144fb14u, 0xc76580d9u, 0x8b277743u),
    TABLE(0xdd45aab8u, 0xbf672381u, 0x7b2231f3u, 0xf64463e6u, 0xe964b13du, 0xd725148bu, 0xaba65fe7u, 0x52a0c93fu),
    TABLE(0x38116facu, 0x7022df58u, 0xe045beb0u, 0xc5670b91u, 0x8f2261d3u, 0x1ba8b557u, 0x37516aaeu, 0x6ea2d55cu),
    TABLE(0xef306b19u, 0xdb8ca0c3u, 0xb2f53777u, 0x6006181fu, 0xc00c303eu, 0x85f4168du, 0x0e045bebu, 0x1c08b7d6u),
    TABLE(0x68032cc8u, 0xd0065990u, 0xa5e0c5d1u, 0x4e2dfd53u, 0x9c5bfaa6u, 0x3d5b83bdu, 0x7ab7077au, 0xf56e0ef4u),
    TABLE(0x493c7d27u, 0x9278fa4eu, 0x211d826du, 0x423b04dau, 0x847609b4u, 0x0d006599u, 0x1a00cb32u, 0x34019664u),
};

uint32_t crc32c_by_table(uint32_t crc, const void *bytes, size_t length) {
    const uint8_t *at = (const uint8_t *)bytes;
    crc = ~crc;
    for (; length >= 8; length -= 8, at += 8) {
        const uint32_t low = load_le32(at) ^ crc, high = load_le32(at + 4);
        crc = tables[7][low & 255] ^ tables[6][(low >> 8) & 255] ^ tables[5][(low >> 16) & 255] ^ tables[4][low >> 24] ^
              tables[3][high & 255] ^ tables[2][(high >> 8) & 255] ^ tables[1][(high >> 16) & 255] ^ tables[0][high >> 24];
    }
    for (; length; length--, at++) crc = (crc >> 8) ^ tables[0][(crc ^ *at) & 255];
    return ~crc;
}

#if defined(__x86_64__)
/* The instruction takes three cycles, and another one can begin in each. So long input is split into three lanes. */
enum { LANE = 4096 };

/* Return the CRC after LANE further zero bytes: its product with x to the power of 8 * LANE, modulo the polynomial. */
static uint32_t after_lane(uint32_t crc) {
    uint32_t product = 0, factor = 0x35d73a62u;
    for (; crc; crc <<= 1) {
        product ^= factor & (0u - (crc >> 31));
        factor = (factor >> 1) ^ (0x82f63b78u & (0u - (factor & 1)));
    }
    return product;
}

/* Assembly, because compilers disagree on the target features that their built-in functions need. */
static uint32_t by_instruction(uint32_t crc, const uint8_t *at, size_t length) {
    uint64_t wide = (uint32_t)~crc;
    for (; length >= 3 * LANE; length -= 3 * LANE, at += 2 * LANE) {
        uint64_t second = 0, third = 0;
        for (const uint8_t *end = at + LANE; at < end; at += 8) {
            __asm__("crc32q %1, %0" : "+r"(wide) : "r"(load_le64(at)));
            __asm__("crc32q %1, %0" : "+r"(second) : "r"(load_le64(at + LANE)));
            __asm__("crc32q %1, %0" : "+r"(third) : "r"(load_le64(at + 2 * LANE)));
        }
        wide = after_lane(after_lane((uint32_t)wide) ^ (uint32_t)second) ^ third;
    }
    for (; length >= 8; length -= 8, at += 8) __asm__("crc32q %1, %0" : "+r"(wide) : "r"(load_le64(at)));
    uint32_t narrow = (uint32_t)wide;
    if (length >= 4) {
        __asm__("crc32l %1, %0" : "+r"(narrow) : "r"(load_le32(at)));
        length -= 4;
        at += 4;
    }
    for (; length; length--, at++) __asm__("crc32b %1, %0" : "+r"(narrow) : "r"(*at));
    return ~narrow;
}
static inline int has_instruction(void) { return __builtin_cpu_supports("sse4.2"); }
#elif defined(__aarch64__)
#ifdef __clang__
#define CRC_TARGET __attribute__((target("crc")))
#else
#define CRC_TARGET __attribute__((target("+crc")))
#endif
CRC_TARGET static uint32_t by_instruction(uint32_t crc, const uint8_t *at, size_t length) {
    crc = ~crc;
    for (; length >= 8; length -= 8, at += 8) {
        const uint64_t word = load_le64(at);
        __asm__("crc32cx %w0, %w0, %x1" : "+r"(crc) : "r"(word));
    }
    for (; length; length--, at++) {
        const uint32_t byte = *at;
        __asm__("crc32cb %w0, %w0, %w1" : "+r"(crc) : "r"(byte));
    }
    return ~crc;
}
static inline int has_instruction(void) { return system_has_arm_crc32(); }
#else
#define by_instruction crc32c_by_table
static inline int has_instruction(void) { return 0; }
#endif

uint32_t crc32c(uint32_t crc, const void *bytes, size_t length) {
    return has_instruction() ? by_instruction(crc, (const uint8_t *)bytes, length) : crc32c_by_table(crc, bytes, length);
}
