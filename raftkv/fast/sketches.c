/* Changes single registers of a HyperLogLog in its encoded form. plain_sketches.py documents the functions. */
#include "containers/registers.h"
#include "module.h"
#include "values.h"

enum {
    SKETCH_HEADER_BYTES = 16,
    SKETCH_FORM_AT = 4,
    SKETCH_STALE_AT = 15, /* the byte whose highest bit marks the cached count as invalid */
    SPARSE_BYTES_MAX = 3000,
    RUN_VALUE_MAX = 32,
    RUN_LENGTH_MAX = 4,
    SHORT_ZEROS_MAX = 64,
    RUN_MERGES = 5,
    SPLIT_BYTES_MAX = 5, /* a run that is split around one register */
};

typedef enum { RAISED, NEEDS_DENSE, CORRUPT } Raising;

typedef struct {
    const uint8_t *bytes;
    PyObject *copy; /* holds `bytes` from the first change on */
    Py_ssize_t size;
    Py_ssize_t visited_at, visited_first; /* the offset and first register of a run before the last one found */
} Sketch;

typedef struct {
    Py_ssize_t before, at, first;
    int value, length, size;
} SparseRun;

PyObject *register_of(PyObject *Py_UNUSED(module), PyObject *element)
{
    uint64_t hash;
    if (!PyBytes_Check(element))
        return PyErr_Format(PyExc_TypeError, "an element must be bytes");
    hash = murmur_of((const unsigned char *)PyBytes_AS_STRING(element), PyBytes_GET_SIZE(element), 0xADC83B19);
    return PyLong_FromLong((long)(hash % REGISTERS) * REGISTER_VALUES + __builtin_ctzll(hash >> 14 | 1ULL << 50) + 1);
}

/* Return the bytes for changing, with room for a sparse sketch to grow, or NULL on an exception. */
static uint8_t *sketch_writable(Sketch *sketch)
{
    if (!sketch->copy) {
        if (!(sketch->copy = PyBytes_FromStringAndSize(NULL, Py_MAX(sketch->size, SPARSE_BYTES_MAX))))
            return NULL;
        sketch->bytes = memcpy(PyBytes_AS_STRING(sketch->copy), sketch->bytes, sketch->size);
        PyBytes_AS_STRING(sketch->copy)[SKETCH_STALE_AT] |= (char)0x80;
    }
    return (uint8_t *)PyBytes_AS_STRING(sketch->copy);
}

/* An exception counts as CORRUPT here and below. */
static Raising raise_dense(Sketch *sketch, int index, int value)
{
    Py_ssize_t at = SKETCH_HEADER_BYTES + 6 * index / 8;
    int shift = 6 * index % 8, has_next = at + 1 < sketch->size;
    unsigned pair = sketch->bytes[at] | (has_next ? sketch->bytes[at + 1] << 8 : 0);
    uint8_t *bytes;
    if ((int)(pair >> shift & 63) >= value)
        return RAISED;
    if (!(bytes = sketch_writable(sketch)))
        return CORRUPT;
    pair = (pair & ~(63U << shift)) | (unsigned)value << shift;
    bytes[at] = (uint8_t)pair;
    if (has_next)
        bytes[at + 1] = (uint8_t)(pair >> 8);
    return RAISED;
}

/* Find the run that holds a register, from the run at `at` on, which begins with the register `first`. */
static int find_run(Sketch *sketch, Py_ssize_t at, Py_ssize_t first, int index, SparseRun *run)
{
    Py_ssize_t before = at, before_first = first;
    while (at < sketch->size) {
        int code = sketch->bytes[at], size = code >> 6 == 1 ? 2 : 1, length;
        if (at + size > sketch->size)
            break;
        length = 1 + (size == 2 ? (code & 63) << 8 | sketch->bytes[at + 1] : code & (code & 0x80 ? 3 : 63));
        if (index < first + length) {
            *run = (SparseRun){before, at, first, code & 0x80 ? (code >> 2 & 31) + 1 : 0, length, size};
            sketch->visited_at = before;
            sketch->visited_first = before_first;
            return 1;
        }
        before = at;
        before_first = first;
        at += size;
        first += length;
    }
    return 0;
}

static int write_run(uint8_t *to, int value, int length)
{
    if (!length)
        return 0;
    if (value || length <= SHORT_ZEROS_MAX) {
        to[0] = (uint8_t)((value ? 0x80 | (value - 1) << 2 : 0) | (length - 1));
        return 1;
    }
    to[0] = (uint8_t)(0x40 | (length - 1) >> 8);
    to[1] = (uint8_t)(length - 1);
    return 2;
}

static void join_runs(Sketch *sketch, uint8_t *bytes, Py_ssize_t at)
{
    for (int i = 0; i < RUN_MERGES && at + 1 < sketch->size; i++) {
        int code = bytes[at], following = bytes[at + 1], length = (code & 3) + (following & 3) + 2;
        if (code & 0x80 && code >> 2 == following >> 2 && length <= RUN_LENGTH_MAX) {
            bytes[at] = (uint8_t)((code & ~3) | (length - 1));
            memmove(bytes + at + 1, bytes + at + 2, --sketch->size - at - 1);
        } else
            at += code >> 6 == 1 ? 2 : 1;
    }
}

static Raising raise_sparse(Sketch *sketch, int index, int value)
{
    uint8_t split[SPLIT_BYTES_MAX], *bytes;
    Py_ssize_t start = sketch->visited_at;
    SparseRun run;
    int size, from_start = index <= sketch->visited_first;
    if (value > RUN_VALUE_MAX)
        return NEEDS_DENSE;
    if (!from_start && !find_run(sketch, start, sketch->visited_first, index, &run))
        return CORRUPT;
    if ((from_start || run.at == start) && !find_run(sketch, SKETCH_HEADER_BYTES, 0, index, &run))
        return CORRUPT;
    if (run.value >= value)
        return RAISED;
    size = write_run(split, run.value, (int)(index - run.first));
    size += write_run(split + size, value, 1);
    size += write_run(split + size, run.value, (int)(run.first + run.length - index - 1));
    if (size > run.size && sketch->size + size - run.size > SPARSE_BYTES_MAX)
        return NEEDS_DENSE;
    if (!(bytes = sketch_writable(sketch)))
        return CORRUPT;
    memmove(bytes + run.at + size, bytes + run.at + run.size, sketch->size - run.at - run.size);
    memcpy(bytes + run.at, split, size);
    sketch->size += size - run.size;
    join_runs(sketch, bytes, run.before);
    return RAISED;
}

PyObject *raise_sketch(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Sketch sketch = {.visited_at = SKETCH_HEADER_BYTES};
    Raising outcome = RAISED;
    Py_ssize_t done = 0;
    PyObject *result;
    int is_dense;
    if (!has_arguments(nargs, 2, 2))
        return NULL;
    if (!PyBytes_Check(args[0]) || PyBytes_GET_SIZE(args[0]) < SKETCH_HEADER_BYTES || !PyList_CheckExact(args[1]))
        return PyErr_Format(PyExc_TypeError, "expected a sketch and a list");
    sketch.bytes = (const uint8_t *)PyBytes_AS_STRING(args[0]);
    sketch.size = PyBytes_GET_SIZE(args[0]);
    is_dense = !sketch.bytes[SKETCH_FORM_AT];
    if (is_dense && sketch.size != SKETCH_HEADER_BYTES + DENSE_BYTES)
        Py_RETURN_NONE;
    while (outcome == RAISED && done < PyList_GET_SIZE(args[1])) {
        Py_ssize_t update = PyLong_AsSsize_t(PyList_GET_ITEM(args[1], done));
        if (update >= 0 && update < REGISTERS * REGISTER_VALUES)
            outcome = (is_dense ? raise_dense : raise_sparse)(&sketch, (int)update / REGISTER_VALUES, (int)update % REGISTER_VALUES);
        else
            outcome = CORRUPT;
        done += outcome == RAISED;
    }
    if (outcome == CORRUPT) {
        Py_XDECREF(sketch.copy);
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    if (sketch.copy && PyBytes_GET_SIZE(sketch.copy) != sketch.size)
        Py_SETREF(sketch.copy, PyBytes_FromStringAndSize((const char *)sketch.bytes, sketch.size));
    else if (!sketch.copy)
        sketch.copy = Py_NewRef(args[0]);
    result = sketch.copy;
    return pair_or_null(result, result ? PyLong_FromSsize_t(done) : NULL);
}
