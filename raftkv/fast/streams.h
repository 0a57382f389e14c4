/* XADD with an auto-generated ID, on a stream that already has a block. raftkv/store/stream.py describes the layout.
 *
 * A block stores an entry's fields in RESP. */
#pragma once

#include "resp.h"

enum {
    ID_BYTES = 16,
    COUNTS_BYTES = ID_BYTES + 8 + 8,  /* of a stream: last id, entries, entries ever added */
    HEAD_BYTES = ID_BYTES + 4 + 4 + 4, /* of a block: last id, listpack size, entries ever added, bytes trimmed */
    ROW_BYTES = ID_BYTES + 4,          /* of an entry: id, end of its data */
    SEALED_HEAD_BYTES = HEAD_BYTES + ID_BYTES,
    BLOCK_ENTRIES = 100,
    BLOCK_BYTES = 4096,
    BLOCK_PARTS = 4, /* first id, field names, rows, data */
    SEALED_PARTS = 5, /* first id, field names, entries, size, sealed entries */
    TRIM_AT_ONCE = 10000,
    GAP_SHARE = 8, /* as in stream.py */
};
#define OWN_FIELDS 0x80000000u /* set in an entry's end offset if its field names differ from the block's */

typedef struct {
    uint64_t ms, sequence;
} Id;

static inline uint64_t read64(const char *at)
{
    uint64_t number;
    memcpy(&number, at, sizeof number);
    return PY_BIG_ENDIAN ? number : __builtin_bswap64(number);
}

static inline uint32_t read32(const char *at)
{
    return (uint32_t)(uint8_t)at[0] << 24 | (uint32_t)(uint8_t)at[1] << 16 | (uint32_t)(uint8_t)at[2] << 8 | (uint8_t)at[3];
}

static inline Id read_id(const char *at) { return (Id){read64(at), read64(at + 8)}; }

static inline uint32_t trimmed_bytes(const char *head) { return read32(head + ID_BYTES + 8); }

static inline int64_t read_signed_little(const char *at, int bytes)
{
    uint64_t number = (uint64_t)(int8_t)at[--bytes];
    while (bytes--)
        number = number << 8 | (uint8_t)at[bytes];
    return (int64_t)number;
}

/* Consume a number of a sealed block. Return false if the input ends too early. */
static inline int take_varint(const char **at, const char *end, uint64_t *number)
{
    *number = 0;
    for (int shift = 0; *at < end && shift < 64; shift += 7) {
        *number |= (uint64_t)(**at & 127) << shift;
        if (!(*(*at)++ & 128))
            return 1;
    }
    return 0;
}

static inline void write_big(char *at, uint64_t number, int bytes)
{
    for (; bytes--; number >>= 8)
        at[bytes] = (char)number;
}

static inline void write_id(char *at, Id id)
{
    const uint64_t big[] = {PY_BIG_ENDIAN ? id.ms : __builtin_bswap64(id.ms), PY_BIG_ENDIAN ? id.sequence : __builtin_bswap64(id.sequence)};
    memcpy(at, big, ID_BYTES);
}

int integer_bytes(int64_t number);

/* Return the size of the length that follows an element of a listpack. */
static inline int back_length_bytes(Py_ssize_t size) { return size < 128 ? 1 : size < 16383 ? 2 : size < 2097151 ? 3 : size < 268435455 ? 4 : 5; }

typedef struct {
    PyObject *first, *fields, *rows, *data;
} Block;

int open_block(PyObject *found, Block *block);
PyObject *bytearray_of(const char *from, Py_ssize_t size);
int is_stream(PyObject *value);

/* Log the step that undoes what xadd() appends from now on. Return false on an exception. */
int save_stream_end(PyObject *stream, PyObject *log);

/* The parts of a stream that an append changes, as borrowed references. */
typedef struct {
    PyObject *blocks, *block_type;
    char *numbers;
} StreamEnd;

/* Return false if the value is no stream, possibly with an exception. */
int open_stream_end(PyObject *stream, PyObject *block_type, StreamEnd *end);

/* Append alternating fields and values to a stream whose last block is not sealed. Return false on an exception. */
int append_entry(const StreamEnd *end, Id id, const Arg *words, int count);
