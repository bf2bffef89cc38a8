/* CRC32C (Castagnoli, polynomial 0x1EDC6F41 reflected; RFC 3720 §12.1) of bytes in memory, for log records and frames.
 *
 * The checksum is incremental: crc32c(crc32c(0, a), b) equals crc32c(0, a + b). Start with 0; every result is final, so
 * a caller may stop anywhere. The instruction of SSE4.2 or ARMv8 is used where the processor has it, else tables.
 * Depends on base.h and system.h only. */
#ifndef QUORATE_CRC32C_H
#define QUORATE_CRC32C_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

/* Return `crc` continued over `length` bytes. `bytes` may be NULL if `length` is 0. Never fails. */
uint32_t crc32c(uint32_t crc, const void *bytes, size_t length);

/* Do the same with tables alone. For processors without the instruction, and for tests. */
uint32_t crc32c_by_table(uint32_t crc, const void *bytes, size_t length);

#ifdef __cplusplus
}
#endif
#endif
