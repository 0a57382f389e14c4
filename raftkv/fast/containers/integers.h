/* The rows of a small set whose members are all integers: an array of 2, 4 or 8 bytes each, like Redis' intset, but in
 * the order of the set. A small hash of long integers has two numbers per row. */
#pragma once

#include "elements.h"

/* Parse a 64-bit integer in canonical form. */
int is_integer(const Arg *word, int64_t *number);

enum { LONG_DIGITS_MIN = 17 };

/* Like is_integer(), for one whose digits take over twice its 8 bytes. Lists and hashes store only those in binary. */
static inline int is_long_integer(Element element, int64_t *number)
{
    return element.size >= LONG_DIGITS_MIN && is_integer(&(Arg){element.at, element.size}, number);
}

static inline int width_of(int64_t number) { return number == (int16_t)number ? 2 : number == (int32_t)number ? 4 : 8; }

static inline int64_t integer_at(const uint8_t *at, int width)
{
    return width == 2 ? *(const int16_t *)at : width == 4 ? *(const int32_t *)at : *(const int64_t *)at;
}

/* Return where the array holds the integer that `name` spells, or NULL. Names are `stride` bytes apart. */
uint8_t *find_integer(uint8_t *array, size_t size, int width, size_t stride, Element name);

/* Append to an array of `count` integers of `width` bytes, which become `wider`. Return the array's new address, or
 * NULL, changing nothing, if memory runs out. */
uint8_t *append_integer(uint8_t *array, size_t count, int width, int wider, int64_t number);

/* Remove the `width` bytes at `at`. The rest moves up, or else the last row takes the place. Return the array's new address. */
static inline uint8_t *remove_integers(uint8_t *array, size_t size, size_t width, uint8_t *at, int keeps_order)
{
    uint8_t *shrunk, *moved = keeps_order ? at + width : array + size - width;
    memmove(at, moved, array + size - moved);
    return (shrunk = data_realloc(array, size - width)) ? shrunk : array;
}

/* Write an integer's digits as an encoded element. */
static inline const uint8_t *spell_integer(uint8_t to[LINE_MAX_BYTES], int64_t number)
{
    to[0] = (uint8_t)(write_number((char *)to, ':', number) - 3); /* without the mark and the CRLF */
    return to;
}
