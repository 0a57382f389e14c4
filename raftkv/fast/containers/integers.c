#include "integers.h"

inline int is_integer(const Arg *word, int64_t *number)
{
    const char *at = word->at;
    Py_ssize_t size = word->size;
    int negative = size > 0 && at[0] == '-';
    uint64_t found = 0;
    at += negative;
    size -= negative;
    if (size < 1 || size > 19 || (at[0] == '0' && (size > 1 || negative)))
        return 0;
    for (; size; size--, at++) { /* 19 digits fit 64 bits without a sign */
        if (*at < '0' || *at > '9')
            return 0;
        found = found * 10 + (uint64_t)(*at - '0');
    }
    if (found > (uint64_t)INT64_MAX + negative)
        return 0;
    *number = negative ? (int64_t)(0 - found) : (int64_t)found;
    return 1;
}

static inline void set_integer(uint8_t *at, int width, int64_t number)
{
    int16_t two = (int16_t)number;
    int32_t four = (int32_t)number;
    if (width == 2)
        memcpy(at, &two, sizeof two);
    else if (width == 4)
        memcpy(at, &four, sizeof four);
    else
        memcpy(at, &number, sizeof number);
}

inline uint8_t *find_integer(uint8_t *array, size_t size, int width, size_t stride, Element name)
{
    int64_t number;
    if (is_integer(&(Arg){name.at, name.size}, &number))
        for (size_t at = 0; at < size; at += stride)
            if (integer_at(array + at, width) == number)
                return array + at;
    return NULL;
}

inline uint8_t *append_integer(uint8_t *array, size_t count, int width, int wider, int64_t number)
{
    if (!(array = data_realloc(array, (count + 1) * wider)))
        return (uint8_t *)PyErr_NoMemory();
    set_integer(array + count * wider, wider, number);
    while (wider != width && count--)
        set_integer(array + count * wider, wider, integer_at(array + count * width, width));
    return array;
}
