/* A growing byte buffer that needs no GIL. */
#pragma once

#include "../../fast/objects.h"
#include <stdlib.h>
#include <string.h>

enum { BUFFER_KEPT = 64 * 1024 };

typedef struct {
    char *bytes;
    size_t size, capacity;
} Buffer;

/* Make room for `more` bytes and return where to write them, or NULL. The caller adds what it wrote to the size. */
static inline char *buffer_room(Buffer *buffer, size_t more)
{
    if (buffer->size + more >= buffer->capacity) {
        size_t capacity = 2 * (buffer->size + more) + 1024;
        char *bytes = realloc(buffer->bytes, capacity);
        if (!bytes)
            return NULL;
        buffer->bytes = bytes;
        buffer->capacity = capacity;
    }
    return buffer->bytes + buffer->size;
}

static inline int buffer_add(Buffer *buffer, const void *bytes, size_t size)
{
    char *to = buffer_room(buffer, size);
    if (!to)
        return 0;
    memcpy(to, bytes, size);
    buffer->size += size;
    return 1;
}

static inline int buffer_add_byte(Buffer *buffer, int byte) { return buffer_add(buffer, &(char){(char)byte}, 1); }

/* Empty the buffer, and free its memory if that is large. */
static inline void buffer_reset(Buffer *buffer)
{
    if (buffer->capacity > BUFFER_KEPT) {
        free(buffer->bytes);
        *buffer = (Buffer){0};
    }
    buffer->size = 0;
}
