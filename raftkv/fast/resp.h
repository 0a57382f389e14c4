/* Parses RESP commands and encodes RESP replies. Nothing here depends on what a command means. */
#pragma once

#include "objects.h"

typedef struct {
    const char *at;
    Py_ssize_t size;
} Arg;

/* Parse "<mark><digits>\r\n" at *at and advance *at past it. Return -1, leaving *at unchanged, if the line is
 * incomplete or is not a canonical number up to `most`. */
Py_ssize_t read_number(const char **at, const char *end, char mark, Py_ssize_t most);

/* Parse the bulk string at *at and advance *at. Return false if it is incomplete, too long or not canonical. */
int read_arg(const char **at, const char *end, Py_ssize_t most, Arg *word);

/* The reply buffer starts on the stack and moves to the heap when it grows. No reply starts beyond `room` or is longer
 * than `room`, so a client can make it allocate at most twice `room`. */
enum {
    REPLIES_SMALL = 2048,
    ROOM_MAX = 1 << 30,
    LINE_MAX_BYTES = 24, /* a type marker, the digits of a 64-bit number, and CRLF */
};

typedef struct {
    char *bytes;
    Py_ssize_t size, capacity, room;
    int proto; /* 2 or 3; 0 discards the replies */
    char small[REPLIES_SMALL];
} Replies;

void replies_init(Replies *replies, int proto, Py_ssize_t room);

static inline void replies_free(Replies *replies)
{
    if (replies->bytes != replies->small)
        PyMem_Free(replies->bytes);
}

/* Make the buffer large enough for `more` bytes; false when there is no memory. */
int replies_reserve(Replies *replies, Py_ssize_t more);

int put_text(Replies *replies, const char *text, Py_ssize_t size);

/* Write "<mark><number>\r\n" into `line` and return its length. */
int write_number(char *line, char mark, long long number);

static inline int put_number(Replies *replies, char mark, long long number)
{
    char line[LINE_MAX_BYTES];
    return put_text(replies, line, write_number(line, mark, number));
}

int put_string(Replies *replies, const char *bytes, Py_ssize_t size);

static inline int put_bulk(Replies *replies, PyObject *value)
{
    return put_string(replies, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value));
}

static inline int put_nil(Replies *replies)
{
    return replies->proto == 3 ? put_text(replies, "_\r\n", 3) : put_text(replies, "$-1\r\n", 5);
}

int put_double_text(Replies *replies, const char *text, Py_ssize_t size);

/* Write a score as raftkv/protocol/encoder.py encodes a float. */
int put_score(Replies *replies, double score);
