/* The frame around every message between two nodes, and between a client and a node (docs/internals/formats.md,
 * Frames).
 *
 *   offset  size
 *        0  3     "QRT"
 *        3  1     version of the frame
 *        4  1     kind of the message
 *        5  1     flags: 1 if the header has a check, or else 0
 *        6  2     that check: the low half of the CRC32C of the header's other bytes; or else 0
 *        8  4     length of the payload
 *       12  4     CRC32C of the header without this field and with zeros at 5 to 7, and of the payload
 *       16  8     Raft group
 *       24        payload
 *
 * All numbers are little-endian. A receiver passes the bytes that have arrived so far. The header is validated before
 * the payload is there, and its length is checked against the caller's limit, so that no memory is allocated for a
 * length that was not checked. Without the header's own check, a damaged length would keep the receiver waiting for a
 * payload that never ends.
 *
 * request.h and command.h define payloads. This file must not depend on them, nor on sockets. */
#ifndef QUORATE_FRAME_H
#define QUORATE_FRAME_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

enum { FRAME_HEADER = 24, FRAME_VERSION = 1 };

typedef enum frame_status {
    FRAME_WHOLE = 0, /* a complete frame was decoded */
    FRAME_MORE,      /* valid so far, but not complete */
    FRAME_OTHER_PROTOCOL,  /* not a frame: the peer speaks another protocol */
    FRAME_NEWER,     /* a version that this build does not know */
    FRAME_TOO_LARGE, /* the payload is longer than the caller's limit */
    FRAME_DAMAGED    /* a flag is unknown, or a checksum does not match */
} frame_status;

typedef struct frame {
    uint64_t group;
    const uint8_t *payload; /* points into the decoded bytes; NULL if length is 0 */
    uint32_t length;
    uint8_t kind;
    uint8_t version;
} frame;

/* One part of a payload, for payloads that are not contiguous in memory. */
typedef struct frame_part {
    const void *bytes;
    size_t length;
} frame_part;

/* Decode the frame at the start of the `length` bytes that have arrived. Fills `out` only if it returns FRAME_WHOLE;
 * out->payload then points into `bytes`. Sets `*size` to the size of the whole frame, or to the size of a header while
 * the length of the payload is unknown: after FRAME_MORE the caller waits until it has that many bytes. */
frame_status frame_decode(const uint8_t *bytes, size_t length, uint32_t payload_max, frame *out, size_t *size);

/* Write the header of a frame whose payload consists of `parts`. Returns 0, or -1 if the payload has 4 GiB or more. */
int frame_encode(uint8_t header[FRAME_HEADER], uint8_t kind, uint64_t group, const frame_part *parts, size_t count);

/* Add the header's own check to a header from frame_encode(). */
void frame_check_header(uint8_t header[FRAME_HEADER]);

/* Return the status in words, for logs. The string is constant. */
const char *frame_status_text(frame_status status);

#ifdef __cplusplus
}
#endif
#endif
