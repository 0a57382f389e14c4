/* Conversions of integers and geohashes for command handlers. plain_numbers.py documents them. */
#include "database.h"
#include "module.h"

PyObject *parse_decimal(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs, PyObject *named)
{
    long long number;
    if (nargs < 1)
        return PyErr_Format(PyExc_TypeError, "parse_decimal(parser, raw, ...)");
    if (!named && (nargs == 2 || nargs == 3) && PyBytes_CheckExact(args[1]) &&
        number_in(&(Arg){PyBytes_AS_STRING(args[1]), PyBytes_GET_SIZE(args[1])}, &number))
        return PyLong_FromLongLong(number);
    return PyObject_Vectorcall(args[0], args + 1, nargs - 1, named);
}

/* ---------------------------------------------------------------- geohashes */
static const uint64_t LANES_OF[] = {
    0x5555555555555555, 0x3333333333333333, 0x0F0F0F0F0F0F0F0F, 0x00FF00FF00FF00FF, 0x0000FFFF0000FFFF, 0xFFFFFFFF,
};

static inline uint64_t spread_bits(uint64_t bits)
{
    bits &= LANES_OF[5];
    for (int step = 4; step >= 0; step--)
        bits = (bits | bits << (1 << step)) & LANES_OF[step];
    return bits;
}

static inline uint64_t gather_bits(uint64_t bits)
{
    bits &= LANES_OF[0];
    for (int step = 0; step <= 4; step++)
        bits = (bits | bits >> (1 << step)) & LANES_OF[step + 1];
    return bits;
}

static inline int read_bits(PyObject *given, uint64_t *bits)
{
    *bits = PyLong_AsUnsignedLongLongMask(given);
    return *bits != UINT64_MAX || !PyErr_Occurred();
}

PyObject *interleave(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    uint64_t even, odd;
    if (!has_arguments(nargs, 2, 2) || !read_bits(args[0], &even) || !read_bits(args[1], &odd))
        return NULL;
    return PyLong_FromUnsignedLongLong(spread_bits(even) | spread_bits(odd) << 1);
}

/* Return the middle of part `number` of the range from -limit to limit. */
static double middle_of(uint64_t number, double limit)
{
    double low = (double)number * 0x1p-26 * (2 * limit), high = (double)(number + 1) * 0x1p-26 * (2 * limit);
    double west = low - limit, east = high - limit;
    return (west + east) / 2;
}

PyObject *decode_score(PyObject *Py_UNUSED(module), PyObject *given)
{
    const double longitude_max = 180, latitude_max = 85.05112878, score = PyFloat_AsDouble(given);
    uint64_t bits = !(fabs(score) < 0x1p64) ? 1ULL << 63 : score < 0 ? 0 - (uint64_t)-score : (uint64_t)score;
    double longitude = middle_of(gather_bits(bits >> 1), longitude_max), latitude = middle_of(gather_bits(bits), latitude_max);
    PyObject *first = PyErr_Occurred() ? NULL : PyFloat_FromDouble(Py_MIN(longitude, longitude_max));
    return pair_or_null(first, first ? PyFloat_FromDouble(Py_MIN(latitude, latitude_max)) : NULL);
}

PyObject *within_bounds(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    uint64_t bounds[4];
    PyObject *found;
    if (!has_arguments(nargs, 5, 5))
        return NULL;
    for (int i = 0; i < 4; i++)
        if (!read_bits(args[1 + i], &bounds[i]))
            return NULL;
    if (!PyList_CheckExact(args[0]))
        return PyErr_Format(PyExc_TypeError, "expected a list of members with their scores");
    found = PyList_New(0);
    for (Py_ssize_t i = 0; found && i < PyList_GET_SIZE(args[0]); i++) {
        PyObject *row = PyList_GET_ITEM(args[0], i), *position;
        double score = PyTuple_Check(row) && PyTuple_GET_SIZE(row) == 2 && PyFloat_Check(PyTuple_GET_ITEM(row, 1))
                           ? PyFloat_AS_DOUBLE(PyTuple_GET_ITEM(row, 1)) : -1;
        uint64_t even, odd;
        if (!(score >= 0 && score < 0x1p63))
            continue;
        even = (uint64_t)score & LANES_OF[0];
        odd = (uint64_t)score & ~LANES_OF[0];
        if (even < bounds[0] || even > bounds[1] || odd < bounds[2] || odd > bounds[3])
            continue;
        if (!(position = PyLong_FromSsize_t(i)) || PyList_Append(found, position))
            Py_CLEAR(found);
        Py_XDECREF(position);
    }
    return found;
}
