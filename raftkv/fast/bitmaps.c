/* The inner loops of BITCOUNT and BITOP. plain_bitmaps.py documents the two functions. */
#include "module.h"

enum {
    WORDS = 256, /* loops of a fixed length over local arrays, which compilers turn into vector instructions */
    STRIPE_BYTES = WORDS * 8,
    LONG_BYTES = 1 << 20, /* other threads run meanwhile */
};
#define EACH_WORD for (int i = 0; i < WORDS; i++)

/* Copy the stripe at `at` of a string that is padded with zeros. */
static inline void load_stripe(uint64_t *words, const char *bytes, Py_ssize_t at, Py_ssize_t size)
{
    if (size - at >= STRIPE_BYTES) {
        memcpy(words, bytes + at, STRIPE_BYTES);
        return;
    }
    memset(words, 0, STRIPE_BYTES);
    if (size > at)
        memcpy(words, bytes + at, size - at);
}

/* The x86-64 baseline has no instruction that counts bits, so they are added up in fields of 2, 4, 8 and 16 bits. */
static inline uint64_t bits_in(const uint64_t *words)
{
    uint64_t sums = 0;
    EACH_WORD {
        uint64_t word = words[i] - (words[i] >> 1 & 0x5555555555555555);
        word = (word & 0x3333333333333333) + (word >> 2 & 0x3333333333333333);
        word = (word + (word >> 4)) & 0x0f0f0f0f0f0f0f0f;
        sums += (word + (word >> 8)) & 0x00ff00ff00ff00ff;
    }
    return sums * 0x0001000100010001 >> 48;
}

PyObject *count_bits(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *value;
    PyThreadState *thread;
    Py_ssize_t at, stop;
    uint64_t words[WORDS], count = 0;
    if (!PyArg_ParseTuple(args, "Snn", &value, &at, &stop))
        return NULL;
    if (at < 0 || at > stop || stop > PyBytes_GET_SIZE(value))
        return PyErr_Format(PyExc_ValueError, "the range is not within the string");
    for (thread = stop - at > LONG_BYTES ? PyEval_SaveThread() : NULL; at < stop; at += STRIPE_BYTES) {
        load_stripe(words, PyBytes_AS_STRING(value), at, stop);
        count += bits_in(words);
    }
    if (thread)
        PyEval_RestoreThread(thread);
    return PyLong_FromUnsignedLongLong(count);
}

typedef enum { AND, OR, XOR, NOT, ONE, DIFF, DIFF1, ANDOR, OPERATORS } Operator;
static const char *const OPERATOR_NAMES[] = {"AND", "OR", "XOR", "NOT", "ONE", "DIFF", "DIFF1", "ANDOR"};

static inline void combine_stripe(Operator operator, PyObject *values, Py_ssize_t at, uint64_t *first)
{
    uint64_t next[WORDS], others[WORDS] = {0}; /* for ONE, the bits that are set more than once */
    for (Py_ssize_t number = 0; number < PyTuple_GET_SIZE(values); number++) {
        PyObject *value = PyTuple_GET_ITEM(values, number);
        if (number && operator != AND && at >= PyBytes_GET_SIZE(value))
            continue;
        load_stripe(number ? next : first, PyBytes_AS_STRING(value), at, PyBytes_GET_SIZE(value));
        if (!number)
            continue;
        switch (operator) {
        case AND: EACH_WORD first[i] &= next[i]; break;
        case OR: EACH_WORD first[i] |= next[i]; break;
        case XOR: EACH_WORD first[i] ^= next[i]; break;
        case ONE: EACH_WORD others[i] |= first[i] & next[i], first[i] |= next[i]; break;
        default: EACH_WORD others[i] |= next[i];
        }
    }
    switch (operator) {
    case NOT: EACH_WORD first[i] = ~first[i]; break;
    case ONE:
    case DIFF: EACH_WORD first[i] &= ~others[i]; break;
    case DIFF1: EACH_WORD first[i] = ~first[i] & others[i]; break;
    case ANDOR: EACH_WORD first[i] &= others[i]; break;
    default: break;
    }
}

static PyObject *combine_tuple(Operator operator, PyObject *values)
{
    PyObject *result;
    PyThreadState *thread;
    Py_ssize_t size = 0;
    uint64_t words[WORDS];
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(values); i++) {
        Py_ssize_t length = PyBytes_Size(PyTuple_GET_ITEM(values, i));
        if (length < 0)
            return NULL;
        size = Py_MAX(size, length);
    }
    if (!(result = PyBytes_FromStringAndSize(NULL, size)))
        return NULL;
    thread = size > LONG_BYTES ? PyEval_SaveThread() : NULL;
    for (Py_ssize_t at = 0; at < size; at += STRIPE_BYTES) {
        combine_stripe(operator, values, at, words);
        memcpy(PyBytes_AS_STRING(result) + at, words, Py_MIN(size - at, STRIPE_BYTES));
    }
    if (thread)
        PyEval_RestoreThread(thread);
    return result;
}

PyObject *combine_bits(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *values, *result;
    const char *name;
    Operator operator = AND;
    if (!PyArg_ParseTuple(args, "yO!", &name, &PyList_Type, &values))
        return NULL;
    while (operator < OPERATORS && strcmp(name, OPERATOR_NAMES[operator]))
        operator++;
    if (operator == OPERATORS)
        return PyErr_Format(PyExc_ValueError, "this is no operator of BITOP");
    if (!(values = PyList_AsTuple(values))) /* which no other thread can change */
        return NULL;
    result = combine_tuple(operator, values);
    Py_DECREF(values);
    return result;
}
