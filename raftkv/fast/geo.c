/* Geohashes, and the inner loop of a search by location. plain_numbers.py documents them. */
#include "containers/containers.h"
#include "containers/iteration.h"
#include "containers/long_walk.h"
#include "module.h"
#include "trigonometry.h"

static const double LONGITUDE_MAX = 180, LATITUDE_MAX = 85.05112878;

typedef struct {
    double longitude, latitude;
} Location;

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

static inline Location location_of(uint64_t bits)
{
    double longitude = middle_of(gather_bits(bits >> 1), LONGITUDE_MAX), latitude = middle_of(gather_bits(bits), LATITUDE_MAX);
    return (Location){Py_MIN(longitude, LONGITUDE_MAX), Py_MIN(latitude, LATITUDE_MAX)};
}

PyObject *decode_score(PyObject *Py_UNUSED(module), PyObject *given)
{
    double score = PyFloat_AsDouble(given);
    Location location = location_of(!(fabs(score) < 0x1p64) ? 1ULL << 63 : score < 0 ? 0 - (uint64_t)-score : (uint64_t)score);
    PyObject *first = PyErr_Occurred() ? NULL : PyFloat_FromDouble(location.longitude);
    return pair_or_null(first, first ? PyFloat_FromDouble(location.latitude) : NULL);
}

/* ---------------------------------------------------------------- distances, bit for bit as in raftkv/geo/geohash.py */
static const double RADIUS_M = 6372797.560856, RADIAN = Py_MATH_PI / 180.0;
static const double MARGIN = 1e-6; /* relative and in metres; far above the error of any C library */

typedef struct {
    double (*sin)(double), (*cos)(double), (*asin)(double);
} Sphere;

static const Sphere FAST = {sin, cos, asin}, EXACT = {exact_sin, exact_cos, exact_asin};

typedef struct {
    Location center;
    double unit, width, height;
    int is_circle;
    double fast_cosine, exact_cosine; /* of the center's latitude */
} Shape;

typedef enum { INSIDE, UNDECIDED, OUTSIDE } Side;

/* `cosine` is that of the first latitude. */
static inline double distance_between(const Sphere *sphere, Location one, double cosine, Location other)
{
    double from = one.latitude * RADIAN, to = other.latitude * RADIAN;
    double v = sphere->sin((other.longitude * RADIAN - one.longitude * RADIAN) / 2.0), u, a;
    if (v == 0.0)
        return RADIUS_M * fabs(to - from);
    u = sphere->sin((to - from) / 2.0);
    a = u * u + cosine * sphere->cos(to) * v * v;
    return 2.0 * RADIUS_M * sphere->asin(a > 1.0 ? 1.0 : sqrt(a));
}

static inline Side side_of(double distance, double limit)
{
    return distance < limit * (1 - MARGIN) - MARGIN ? INSIDE : distance > limit * (1 + MARGIN) + MARGIN ? OUTSIDE : UNDECIDED;
}

/* For a location inside, also set its distance from the center. */
static inline Side locate(const Shape *shape, Location location, double *distance)
{
    Side side = INSIDE;
    if (!shape->is_circle) {
        Location beside = {shape->center.longitude, location.latitude};
        side = side_of(RADIUS_M * fabs(shape->center.latitude * RADIAN - location.latitude * RADIAN), shape->height * shape->unit / 2);
        if (side == INSIDE)
            side = side_of(distance_between(&FAST, location, cos(location.latitude * RADIAN), beside), shape->width * shape->unit / 2);
    }
    if (side == INSIDE)
        *distance = distance_between(&FAST, shape->center, shape->fast_cosine, location);
    return shape->is_circle ? side_of(*distance, shape->width * shape->unit) : side;
}

/* ---------------------------------------------------------------- search */
static int read_shape(PyObject *given, Shape *shape, int is_exact)
{
    Location *center = &shape->center;
    if (!PyArg_Parse(given, "((dd)dddp)", &center->longitude, &center->latitude, &shape->unit, &shape->width, &shape->height, &shape->is_circle))
        return 0;
    if (!(fabs(center->longitude) <= LONGITUDE_MAX && fabs(center->latitude) <= 90))
        return (PyErr_SetString(PyExc_ValueError, "the center is not on the map"), 0);
    shape->fast_cosine = cos(center->latitude * RADIAN);
    shape->exact_cosine = is_exact ? exact_cos(center->latitude * RADIAN) : 0;
    return 1;
}

static inline int is_within(uint64_t bits, const unsigned long long bounds[4])
{
    uint64_t even = bits & LANES_OF[0], odd = bits & ~LANES_OF[0];
    return even >= bounds[0] && even <= bounds[1] && odd >= bounds[2] && odd <= bounds[3];
}

PyObject *members_near(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *span[2], *area, *found, *match;
    unsigned long long bounds[4];
    Py_ssize_t start, stop;
    Shape shape = {0};
    LongWalk walk;
    Table *table;
    int is_exact;
    if (!PyArg_ParseTuple(args, "O!OO(KKKK)Op", &ZSetType, &table, span, span + 1, bounds, bounds + 1, bounds + 2, bounds + 3, &area, &is_exact) ||
        (area != Py_None && !read_shape(area, &shape, is_exact)) || !read_span(span, 2, table->count, &start, &stop))
        return NULL;
    found = PyList_New(0);
    for (long_walk_from(&walk, table, BY_SCORE, start, stop); found && start < stop; start++) {
        const uint8_t *row = long_walk_next(&walk);
        double score = row_score(row), distance = 0;
        Location location;
        Side side;
        if (!(score >= 0 && score < 0x1p63) || !is_within((uint64_t)score, bounds))
            continue;
        location = location_of((uint64_t)score);
        if ((side = area == Py_None ? UNDECIDED : locate(&shape, location, &distance)) == OUTSIDE)
            continue;
        if (side == INSIDE && is_exact)
            distance = distance_between(&EXACT, shape.center, shape.exact_cosine, location);
        match = TUPLE_OF(bytes_of_element(decode_element(row)), PyFloat_FromDouble(score),
                         side == INSIDE ? PyFloat_FromDouble(distance) : Py_NewRef(Py_None), PyLong_FromSsize_t(start));
        if (match)
            PyObject_GC_UnTrack(match); /* it cannot be part of a cycle */
        if (!match || PyList_Append(found, match))
            Py_CLEAR(found);
        Py_XDECREF(match);
    }
    return found;
}
