/* Allocation of the buffers of buffer.h. */
#include "system.h"

#include "buffer.h"

#include <stdlib.h>

buffer *buffer_new(uint32_t length) {
    buffer *data = (buffer *)malloc(sizeof(buffer) + (size_t)length);
    if (!data) return NULL;
    data->references = 1;
    data->length = length;
    return data;
}

buffer *buffer_from(const void *bytes, uint32_t length) {
    buffer *data = buffer_new(length);
    if (data && length) memcpy(data->bytes, bytes, length);
    return data;
}

void buffer_free(buffer *data) { free(data); }
