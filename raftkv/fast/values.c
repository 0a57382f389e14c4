#include "values.h"
#include "module.h"

/* ---------------------------------------------------------------- hash */
/* MurmurHash64A, by Austin Appleby (public domain). Words are little-endian. */
static uint64_t word_at(const unsigned char *at, Py_ssize_t size)
{
    uint64_t word = 0;
    while (size--)
        word = word << 8 | at[size];
    return word;
}

inline uint64_t murmur_of(const unsigned char *at, Py_ssize_t size, uint64_t seed)
{
    const uint64_t factor = 0xc6a4a7935bd1e995;
    uint64_t word, hash = seed ^ (uint64_t)size * factor;
    for (; size >= 8; at += 8, size -= 8) {
        word = word_at(at, 8) * factor;
        hash = (hash ^ (word ^ word >> 47) * factor) * factor;
    }
    if (size)
        hash = (hash ^ word_at(at, size)) * factor;
    hash = (hash ^ hash >> 47) * factor;
    return hash ^ hash >> 47;
}

PyObject *murmur(PyObject *Py_UNUSED(module), PyObject *args)
{
    const unsigned char *at;
    Py_ssize_t size;
    unsigned long long seed;
    if (!PyArg_ParseTuple(args, "y#K", &at, &size, &seed))
        return NULL;
    return PyLong_FromUnsignedLongLong(murmur_of(at, size, seed));
}
